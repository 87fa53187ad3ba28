"""Builds and resumes the worker of an asynchronous recipe. A node of `consensus` never loads this module."""

import torch

from p2pnode.config.genesis import Genesis
from p2pnode.config.identity.keys import VerificationCache
from p2pnode.config.site.home import Home
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.node.assembly import Assembly
from p2pnode.node.rounds.certified.closing import ClosingReplica
from p2pnode.node.rounds.certified.final_model import FinalModel
from p2pnode.node.rounds.payloads import RoundWork
from p2pnode.node.rounds.round_driver import RoundDriver
from p2pnode.node.runtime.driver import Driver, DriverContext
from p2pnode.node.runtime.resume import Resumed, Watchers, driving
from p2pnode.node.steps.own_proposals import ProposalStore
from p2pnode.node.steps.step_driver import StepDriver
from p2pnode.node.steps.step_worker import ComputeWorker
from p2pnode.protocols.header import PeerId, Slot
from p2pnode.storage.checkpoint import Checkpoint, Outbox
from p2pnode.storage.round_log import RoundLog
from p2pnode.storage.signer import DurableSigner
from p2pnode.storage.vector_store import VectorStore
from p2pnode.training.learner import Learner


def resume_steps(
    home: Home,
    genesis: Genesis,
    config: NodeConfig,
    me: PeerId,
    learner: Learner,
    watchers: Watchers,
    checkpoint: Checkpoint | None,
    round_log: RoundLog,
    outbox: Outbox,
    vectors: VectorStore,
    signer: DurableSigner,
) -> Resumed:
    """Builds the worker of an asynchronous recipe, and returns it with the step in which the node resumes.

    That is the last step in which the node proposed, the checkpoint's, or the first in which the signer may sign:
    whichever is latest. An older checkpoint gives a stale model, which the step's exchanges replace.
    """
    dtype, log = genesis.resolved_recipe.dtype, watchers.log
    proposals = ProposalStore(outbox, vectors, signer.is_reserved, dtype, watchers.phases, log)
    worker = ComputeWorker(home, genesis, config, me, learner, proposals, *watchers)
    min_step = signer.min_step
    # Peers must not wait for a proposal that the signer refuses to sign again.
    proposed = {slot: digest for slot, digest in worker.proposals.recover().items() if slot.step >= min_step}
    last_proposed = max((slot.step for slot in proposed if slot == Slot(slot.step)), default=genesis.first_step)
    if checkpoint is not None:
        worker.stepper.restore({name: torch.from_numpy(array) for name, array in checkpoint.tensors.items()})
        worker.model_step = worker.saved_step = checkpoint.step
    first_step = max(last_proposed, min_step, worker.model_step)

    def step_driver(engines: Assembly, keys: VerificationCache, context: DriverContext) -> Driver:
        assert engines.steps is not None
        return StepDriver(worker, engines.steps, keys, context)

    if not genesis.certify:
        return Resumed(worker, first_step, None, [step_driver], proposed)
    worker.final = FinalModel(home, genesis, worker.trainer, log)
    worker.replica = closing = ClosingReplica(worker, worker.final, genesis)
    if checkpoint is not None:
        closing.restore(checkpoint)
    rounds = RoundWork(closing, round_log, genesis.network, home.path)
    return Resumed(worker, first_step, rounds, [driving(RoundDriver, rounds), step_driver], proposed)
