"""Puts the engine of an asynchronous recipe together. Pure. A node of `consensus` never loads this module."""

from collections.abc import Callable
from typing import Any

from p2pnode.config.genesis import Genesis
from p2pnode.network.peer_scores import PeerScores
from p2pnode.node.core_start import CoreStart
from p2pnode.node.engine import Engine
from p2pnode.node.rounds.certified.closing_engine import ClosingEngine
from p2pnode.node.rounds.round_engine import RoundEngine
from p2pnode.node.steps.step_engine import EventHandler, StepEngine
from p2pnode.protocols.evidence import EvidencePool
from p2pnode.protocols.header import SignBatch
from p2pnode.protocols.protocol import Context
from p2pnode.protocols.steps.sequence import StepProtocol
from p2pnode.protocols.steps.stale_model import ModelAge
from p2pnode.storage.partial_transfers import PartialTransfers
from p2pnode.storage.vector_store import VectorStore


def assemble_steps(
    genesis: Genesis,
    start: CoreStart,
    party: Context,
    vectors: VectorStore,
    partials: PartialTransfers[Any],
    scores: PeerScores,
    sign_batch: SignBatch | None,
    tamper: Callable[[StepProtocol, VectorStore, Genesis], EventHandler] | None,
    round_engine: Callable[[EvidencePool], RoundEngine],
) -> tuple[Engine, StepEngine, RoundEngine | None]:
    """Returns the engine that the core runs, and the two engines that it consists of.

    The second is the engine of the training steps. The third runs the closing round that certifies a final model, and
    is None if the network has no such round. `p2pnode.node.assembly.assemble` describes most arguments.

    Args:
        party: the node's index, committee and keys in this network.
        round_engine: makes the engine of the closing round, which shares the given proofs of equivocation.
    """
    recipe, age = genesis.resolved_recipe, None
    if start.model_step is not None and tamper is None:
        joins = start.model_step == 0 and genesis.first_step > 0
        age = ModelAge(recipe.slices, start.model_step, start.proposed, joins)
    plan = recipe.step_plan(genesis.training.steps)
    protocol = StepProtocol(party, plan, start.retained, start.first_step, start.proposed, start.proofs, age)
    handler = tamper(protocol, vectors, genesis) if tamper else None
    steps = StepEngine(
        protocol, vectors, partials, scores.all_banned, sign_batch, handler, start_wait_s=start.start_wait_s
    )
    if start.rounds is None:
        return steps, steps, None
    rounds = round_engine(protocol.proofs)
    return ClosingEngine(steps, rounds), steps, rounds
