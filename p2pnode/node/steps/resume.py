"""Builds and resumes the worker of an asynchronous recipe. A node of `consensus` never loads this module."""

from collections.abc import Callable
from dataclasses import replace
from functools import partial

import torch

from p2pnode.config.genesis import Genesis
from p2pnode.config.identity.keys import VerificationCache
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.network.buffer_pool import BUFFERS
from p2pnode.node.assembly import Assembly
from p2pnode.node.rounds.payloads import RoundWork
from p2pnode.node.rounds.round_driver import RoundDriver
from p2pnode.node.rounds.scores.examiner import Examiner
from p2pnode.node.runtime.driver import Driver, DriverContext
from p2pnode.node.runtime.resume import Resumed, driving
from p2pnode.node.runtime.startup.member import AdmittedMember
from p2pnode.node.runtime.startup.stores import Stores
from p2pnode.node.runtime.startup.unsaved_work import unsaved_model
from p2pnode.node.runtime.worker import Worker, WorkerContext
from p2pnode.node.steps.own_proposals import ProposalStore
from p2pnode.node.steps.step_driver import ExchangeDriver, StepDriver
from p2pnode.node.steps.step_engine import StepEngine
from p2pnode.node.steps.step_worker import ComputeWorker
from p2pnode.protocols.header import Slot
from p2pnode.protocols.rounds import plan
from p2pnode.storage.checkpoint import load_checkpoint
from p2pnode.storage.homes.home_files import remove
from p2pnode.storage.vector_store import VectorStore
from p2pnode.training.learner import Learner
from p2pnode.training.parameters.rotation import model_basis
from p2pnode.updates.chain import Chain
from p2pnode.updates.differences import DifferenceFormat


def resume_steps(
    context: WorkerContext, learner: Learner, stores: Stores, vectors: VectorStore, examiner: Examiner | None
) -> Resumed:
    """Builds the worker of an asynchronous recipe, and returns it with the step in which the node resumes."""
    member, chain = context.member, None
    if (recipe := member.genesis.resolved_recipe).codec is not None:
        segments = model_basis(learner.module, learner.exchanged, recipe).segments
        chain = Chain(recipe.codec, vectors.length, segments, BUFFERS.take)
    proposals = _proposals(context, stores, vectors, chain)
    worker = ComputeWorker(context, learner, proposals, stores.checkpoint(member), examiner)
    if (unsaved := load_checkpoint(path := unsaved_model(member.home), member.genesis.first_network)) is not None:
        if unsaved.step > worker.model_step:
            worker.stepper.adopt(torch.from_numpy(unsaved.tensors["model"]))
            worker.model_step = unsaved.step
            worker.save_checkpoint()
        remove(path)
    resumed = _resumed(member, worker, worker.proposals, stores, partial(StepDriver, worker))
    return replace(resumed, start_wait_s=start_wait(member.genesis, member.config, resumed.first_step, learner))


def resume_finished_steps(context: WorkerContext, worker: Worker, stores: Stores, vectors: VectorStore) -> Resumed:
    """Resumes a worker that has taken all steps, so that the node can send its last proposals to late peers."""
    return _resumed(context.member, worker, _proposals(context, stores, vectors, None), stores, ExchangeDriver)


def _proposals(context: WorkerContext, stores: Stores, vectors: VectorStore, chain: Chain | None) -> ProposalStore:
    dtype, log = context.member.genesis.resolved_recipe.dtype, context.member.log
    return ProposalStore(stores.outbox, vectors, stores.signer.is_reserved, dtype, context.phases, log, chain)


def _resumed(
    member: AdmittedMember,
    worker: Worker,
    proposals: ProposalStore,
    stores: Stores,
    driver: Callable[[StepEngine, VerificationCache, DriverContext, DifferenceFormat | None], Driver],
) -> Resumed:
    """Returns the worker with its drivers, and the step in which the node resumes.

    That is the last step in which the node proposed, the checkpoint's, or the first in which the signer may sign:
    whichever is latest. An older checkpoint gives a stale model, which the step's exchanges replace.
    """
    genesis, min_step = member.genesis, stores.signer.min_step
    # Peers must not wait for a proposal that the signer refuses to sign again.
    proposed = {slot: digest for slot, digest in proposals.recover().items() if slot.step >= min_step}
    last_proposed = max((slot.step for slot in proposed if slot == Slot(slot.step)), default=genesis.first_step)
    first_step = max(last_proposed, min_step, worker.model_step)

    def step_driver(engines: Assembly, keys: VerificationCache, runtime: DriverContext) -> Driver:
        assert engines.steps is not None
        codec, length = genesis.resolved_recipe.codec, engines.steps.vectors.length
        return driver(engines.steps, keys, runtime, None if codec is None else DifferenceFormat(codec, length))

    if (closing := worker.replica) is None:  # The network ends without a round that certifies one model.
        return Resumed(worker, first_step, None, [step_driver], proposed)
    rounds = RoundWork(closing, stores.round_log, genesis.network, member.home.path)
    return Resumed(worker, first_step, rounds, [driving(RoundDriver, rounds), step_driver], proposed)


def start_wait(genesis: Genesis, config: NodeConfig, step: int, learner: Learner) -> float:
    """Returns the most seconds for which a node that starts in this step waits for members that have not started.

    If a network does not wait for all members, a node waits only as long as its `node.toml` states.
    """
    again_s = first_s = config.start_wait_s or 0.0
    if genesis.resolved_recipe.patience_max_s:
        again_s, first_s = config.start_wait(learner.length, script=learner.scripted), config.first_wait
    return plan.start_wait(genesis.first_step, again_s, first_s, resumes=step != genesis.first_step)
