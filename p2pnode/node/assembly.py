"""Puts a node's core together, with the engine of its recipe. Pure."""

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

from p2pnode.config.changes import applies, can_change, succession
from p2pnode.config.genesis import Genesis
from p2pnode.config.recipe import Recipe
from p2pnode.network.peer_scores import PeerScores
from p2pnode.node.core import NodeCore
from p2pnode.node.core_start import CoreStart
from p2pnode.node.engine import Engine
from p2pnode.node.rounds.round_engine import RoundEngine, RoundHandler
from p2pnode.protocols.committee import Committee
from p2pnode.protocols.evidence import EvidencePool
from p2pnode.protocols.header import SignBatch, Signer, Verify
from p2pnode.protocols.protocol import Context
from p2pnode.protocols.reconfiguration import Reconfiguration
from p2pnode.protocols.rounds.gate import OPEN, Gate
from p2pnode.protocols.rounds.messages import ModelCertificate
from p2pnode.protocols.rounds.sequence import Rounds
from p2pnode.storage.partial_transfers import PartialTransfers
from p2pnode.storage.vector_store import VectorStore

if TYPE_CHECKING:
    from p2pnode.node.steps.step_engine import EventHandler, StepEngine
    from p2pnode.protocols.steps.sequence import StepProtocol

type ByzantineWrapper = Callable[[StepProtocol, VectorStore, Genesis], EventHandler]
"""A function that makes a Byzantine node of an honest one, by wrapping the protocol of its steps."""


class Assembly(NamedTuple):
    """A core, and the engines in it. The runtime needs a driver for each."""

    core: NodeCore
    steps: StepEngine | None
    rounds: RoundEngine | None

    def model_certificate(self) -> ModelCertificate | None:
        """Returns the quorum's signatures on the final model, or None if the node does not have them."""
        return None if self.rounds is None else self.rounds.rounds.sealing.certificate


def assemble(
    genesis: Genesis,
    start: CoreStart,
    signer: Signer,
    verify: Verify,
    vectors: VectorStore,
    partials: PartialTransfers[Any],
    scores: PeerScores,
    sign_batch: SignBatch | None,
    tamper: ByzantineWrapper | None = None,
    corrupt: Callable[[Rounds], RoundHandler] | None = None,
    gate: Gate = OPEN,
) -> Assembly:
    """The core of a member of this network.

    Args:
        genesis: the network.
        start: where the node begins.
        signer, verify: sign as the node, and check any member's signature.
        vectors, partials, sign_batch: as in `StepEngine`.
        scores: the peers' faults and bans.
        tamper: makes a Byzantine node of it; None leaves it honest.
        corrupt: makes the handler of that node's rounds; None lets it follow their protocol.
        gate: the node's own conditions on the updates that count in a round.
    """
    recipe, last = genesis.resolved_recipe, genesis.training.steps
    party = Context(start.member, genesis.committee, genesis.network, recipe.dtype, start.length, signer, verify)

    def round_engine(proofs: EvidencePool, pruned: PartialTransfers[Any] | None = None) -> RoundEngine:
        assert start.rounds is not None
        begin = start.rounds
        rounds = Rounds(party, begin.plan, begin.position, begin.kept, partials.offset, sign_batch, gate)
        handler = None if corrupt is None else corrupt(rounds)
        return RoundEngine(rounds, pruned, None if tamper else proofs, partial(succession, genesis), handler)

    engine: Engine
    rounds: RoundEngine | None
    if recipe.consensus is not None:
        steps = None
        engine = rounds = round_engine(EvidencePool(party, start.proofs), partials)
    else:
        from p2pnode.node.steps.assembly import assemble_steps  # Only an asynchronous recipe loads its engine.

        engine, steps, rounds = assemble_steps(
            genesis, start, party, vectors, partials, scores, sign_batch, tamper, round_engine
        )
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
