"""Puts a node's core together, with the engine of its recipe. Pure."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

from p2pnode.config.changes import applies, can_change, succession
from p2pnode.config.genesis import Genesis
from p2pnode.config.recipe import Recipe
from p2pnode.network.peer_scores import PeerScores
from p2pnode.node.core import NodeCore
from p2pnode.node.engine import Engine
from p2pnode.node.rounds.certified.closing_engine import ClosingEngine
from p2pnode.node.rounds.round_engine import RoundEngine
from p2pnode.node.steps.stale_model import ModelAge
from p2pnode.node.steps.step_engine import EventHandler, StepEngine
from p2pnode.node.steps.step_protocol import StepProtocol
from p2pnode.protocols.committee import Committee
from p2pnode.protocols.evidence import EvidencePool
from p2pnode.protocols.faults import Equivocation
from p2pnode.protocols.header import Digest, PeerId, Signer, SigningRequest, Slot, Verify
from p2pnode.protocols.protocol import Context
from p2pnode.protocols.reconfiguration import (
    Memory,
    Reconfiguration,
)
from p2pnode.protocols.rounds.effects import Kept
from p2pnode.protocols.rounds.plan import Plan
from p2pnode.protocols.rounds.sequence import Rounds
from p2pnode.storage.partial_transfers import PartialTransfers
from p2pnode.storage.vector_store import VectorStore


@dataclass(frozen=True, slots=True)
class RoundsStart:
    """Where a node's rounds start or resume: the arguments of `Rounds`."""

    plan: Plan
    position: Slot
    kept: Kept


@dataclass(frozen=True, slots=True)
class CoreStart:
    """Where a node starts, or resumes after a restart.

    Args:
        member: the node's member index.
        length: elements of a vector.
        retained: past steps that the node still answers.
        first_step: the step to begin with.
        proposed: the node's latest vectors, by slot.
        proofs: proofs of equivocation that it holds, by the accused.
        grace_s: seconds that it stays after its last step, for peers that still need it.
        spare_vectors: peers' vectors of finished slots that it keeps in memory.
        own_in_memory: whether its own old vectors are in memory, not on disk.
        ban_s, score_half_life_s, scores, now: of `PeerScores`, as they are at the time `now`.
        changes: what the node remembers of the network's change.
        model_step: completed steps of its model; None never resynchronises it.
        rounds: where its rounds begin, if the recipe has any.
    """

    member: PeerId
    length: int
    retained: int
    first_step: int
    proposed: Mapping[Slot, Digest]
    proofs: Mapping[PeerId, Equivocation]
    grace_s: float
    spare_vectors: int
    own_in_memory: bool
    ban_s: float
    score_half_life_s: float
    scores: bytes
    now: float
    changes: Memory
    model_step: int | None = None
    rounds: RoundsStart | None = None


class Assembly(NamedTuple):
    """A core, and the engines in it. The runtime needs a driver for each."""

    core: NodeCore
    steps: StepEngine | None
    rounds: RoundEngine | None


def assemble(
    genesis: Genesis,
    start: CoreStart,
    signer: Signer,
    verify: Verify,
    vectors: VectorStore,
    partials: PartialTransfers[Any],
    scores: PeerScores,
    sign_batch: Callable[[list[SigningRequest]], None] | None,
    tamper: Callable[[StepProtocol, VectorStore, Genesis], EventHandler] | None = None,
) -> Assembly:
    """The core of a member of this network.

    Args:
        genesis: the network.
        start: where the node begins.
        signer, verify: sign as the node, and check any member's signature.
        vectors, partials, sign_batch: as in `StepEngine`.
        scores: the peers' faults and bans.
        tamper: makes a Byzantine node of it; None leaves it honest. The caller corrupts its rounds.
    """
    recipe, last = genesis.resolved_recipe, genesis.training.steps
    party = Context(start.member, genesis.committee, genesis.network, recipe.dtype, start.length, signer, verify)

    def round_engine(proofs: EvidencePool, pruned: PartialTransfers[Any] | None) -> RoundEngine:
        assert start.rounds is not None
        rounds = Rounds(party, start.rounds.plan, start.rounds.position, start.rounds.kept, partials.offset)
        return RoundEngine(rounds, pruned, None if tamper else proofs, partial(succession, genesis))

    steps = rounds = None
    engine: Engine
    if recipe.consensus is not None:
        engine = rounds = round_engine(EvidencePool(party, start.proofs), partials)
    else:
        age = None
        if start.model_step is not None and tamper is None:
            age = ModelAge(recipe.slices, start.model_step, start.proposed, start.model_step == 0 < genesis.first_step)
        protocol = StepProtocol(
            party, recipe, last, start.retained, start.first_step, start.proposed, start.proofs, age
        )
        handler = tamper(protocol, vectors, genesis) if tamper else None
        engine = steps = StepEngine(protocol, vectors, partials, scores.all_banned, sign_batch, handler)
        if start.rounds is not None:
            rounds = round_engine(protocol.proofs, None)
            engine = ClosingEngine(steps, rounds)
    changes = None
    if can_change(genesis):
        acceptable, skips_steps = partial(applies, genesis), recipe.consensus is None
        changes = Reconfiguration(
            party, last, lambda: engine.present_step, acceptable, start.changes, skips_steps=skips_steps
        )
    return Assembly(NodeCore(party, engine, partials, scores, start.grace_s, changes), steps, rounds)


def bans_max(committee: Committee, recipe: Recipe) -> int:
    """The most members that may be banned at a time: at most f, and no quorum needs them."""
    quorum = max(exchange.quorum(committee) for exchange in recipe.exchanges)
    return committee.banned_max(quorum)
