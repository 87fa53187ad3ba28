"""Builds a node from its home, and resumes where it stopped.

A node loads only the features that its network or its site uses: the asynchronous engine, masks, differential privacy
and recording. So the build imports each of them in the branch that needs it, before the first step begins.
"""

import asyncio
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple, Protocol, runtime_checkable

import torch

from p2pnode.arrays.vectors import ARRAYS, wire_bytes
from p2pnode.config.genesis import Genesis
from p2pnode.config.identity import batch_signatures
from p2pnode.config.identity.keys import PassphrasePrompt, SignatureVerifier, VerificationCache, no_passphrase
from p2pnode.config.recipe import RETAINED_STEPS_MAX
from p2pnode.config.site.home import Home
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.errors import ConfigError
from p2pnode.monitoring.history import History
from p2pnode.monitoring.log import Log
from p2pnode.monitoring.phase_timer import PhaseTimer, TimedSigner, timed
from p2pnode.node.assembly import Assembly, ByzantineWrapper, assemble
from p2pnode.node.core_start import CoreStart, RoundsStart
from p2pnode.node.endings.record import read_record
from p2pnode.node.membership.decisions import load_memory
from p2pnode.node.rounds.payloads import CorruptsRounds, counts
from p2pnode.node.rounds.upgrade_gate import UpgradeGate
from p2pnode.node.runtime.driver import Driver, DriverContext
from p2pnode.node.runtime.event_loop import PHASES, NodeParts, NodeRuntime
from p2pnode.node.runtime.fault_log import FaultLog
from p2pnode.node.runtime.resume import Resumed, resume_rounds
from p2pnode.node.runtime.startup.member import AdmittedMember, admit_member, open_run
from p2pnode.node.runtime.startup.preparation import (
    Prepared,
    Script,
    TaskTransform,
    choose_threads,
    prepare_learner,
)
from p2pnode.node.runtime.startup.stores import Stores, open_stores
from p2pnode.node.runtime.worker import OnStep, WorkerContext
from p2pnode.protocols.header import SignBatch, SigningRequest
from p2pnode.protocols.rounds.gate import OPEN, Gate
from p2pnode.storage.checkpoint import Outbox
from p2pnode.storage.partial_transfers import PartialTransfers
from p2pnode.storage.signer import DurableSigner
from p2pnode.storage.spill_file import SpillFile
from p2pnode.storage.vector_store import VectorStore
from p2pnode.system.user_text import quoted
from p2pnode.training.learner import Learner
from p2pnode.training.tasks.task import Task

__all__ = ["DrivesLinks", "TaskTransform", "build_node", "node_parts", "open_run"]

_CACHED_SIGNATURES_MAX = 4096
"""Valid signatures kept in the cache: about 3 MiB. A step of 32 members has 682."""

_RETAINED_BYTES = 64 * 2**20
"""Memory for vectors of past steps, which a node sends again to peers that connect late. Of a total broadcast these are
everyone's. If the node's own of `Recipe.retained_steps` do not fit, it reads them from disk."""

_SPARE_BYTES = 32 * 2**20
"""Memory for peers' vectors of finished slots. Above this limit each new vector evicts the oldest one; of a total
broadcast, where a slow peer may need anyone's, to disk."""


@runtime_checkable
class DrivesLinks(Protocol):
    """The part of a Byzantine node that has actions of its own."""

    def driver(self, context: DriverContext) -> Driver: ...


@runtime_checkable
class StudiesModel(Protocol):
    """The part of a Byzantine node that looks at the model's layers before it attacks."""

    def study(self, learner: Learner, genesis: Genesis) -> None: ...


def build_node(
    home: Home,
    log: Log,
    tamper: ByzantineWrapper | None = None,
    prepare: TaskTransform | None = None,
    ask: PassphrasePrompt = no_passphrase,
    task: Task | Callable[[], Task] | None = None,
    on_step: OnStep | None = None,
    *,
    script: Script | None = None,
    placed: torch.device | None = None,
    admin: str | None = None,
    compare: bool = False,
) -> NodeRuntime:
    """The node of a home, ready to run.

    Args:
        home: the node's files.
        log: receives the node's events.
        tamper: makes a Byzantine node of it; None leaves it honest.
        prepare: changes what it trains on; None leaves it the task of the genesis.
        ask: gives the passphrase, if the key is sealed.
        task: the owner's own task, or what builds it; None leaves it to the home and the registry.
        on_step: called after every step.
        script: trains in place of the built-in trainer, and needs no task.
        placed: the GPU on which the user has put the model. The node trains there, unless its home names a device.
        admin, compare: take the place of these entries of `node.toml`.

    Raises:
        ConfigError: if anything in the home is wrong or missing.
        JournalError: if the record of what was signed is damaged or missing.
        DiskError: if the disk refuses what must be written.
    """
    config = NodeConfig.load(home.config)
    if placed is not None and config.device == "auto":
        config = config.model_copy(update={"device": str(placed)})
    if admin is not None:
        config = config.model_copy(update={"admin": admin})
    if compare:
        config = config.model_copy(update={"compare": True})
    member = admit_member(home, config, log, ask)
    if member.genesis.is_outdated:
        raise ConfigError(
            f"home {home.path}: an earlier release has finished this run, so no node can train it again",
            remedy=f"take its model by `p2pnode export {quoted(home.path)} FILE`, or begin the next run by "
            f"`p2pnode next propose {quoted(home.path)} --continue`",
            code="run.finished-earlier",
        )
    choose_threads(member, of_a_script=script is not None)
    stores, stopped = open_stores(member), asyncio.Event()
    worker_thread = ThreadPoolExecutor(1, thread_name_prefix="worker")
    try:
        prepared = prepare_learner(member, script or task, prepare, stores.used_steps, worker_thread, stopped.is_set)
        length = member.genesis.resolved_recipe.vector_length(prepared.learner.length)
    except BaseException:
        stores.signer.close()
        raise
    parts = node_parts(member, stores, length, partial(_resume, prepared), worker_thread, stopped, on_step, tamper)
    parts = replace(parts, site=prepared.site)
    if script is not None:
        had_finished = parts.worker.model_step >= member.genesis.training.steps
        complete_result = script.repeated_result if had_finished else parts.complete_result
        parts = replace(parts, complete_result=complete_result, script_thread=script.thread)
    return NodeRuntime(parts)


def node_parts(
    member: AdmittedMember,
    stores: Stores,
    length: int,
    resume: Callable[[WorkerContext, Stores, VectorStore], Resumed],
    worker_thread: ThreadPoolExecutor,
    stopped: asyncio.Event,
    on_step: OnStep | None = None,
    tamper: ByzantineWrapper | None = None,
) -> NodeParts:
    """Builds a node around the worker that `resume` returns. Its vectors have `length` elements."""
    vectors = _vector_store(member, length, stores.outbox)
    phases, history = PhaseTimer(PHASES, rest="idle"), _history(member, length)
    resumed = resume(WorkerContext(member, phases, history, on_step, stopped.is_set), stores, vectors)
    worker = resumed.worker
    reached = max(member.genesis.first_step, worker.model_step, stores.outbox.next_step - 1)
    worker.work.resume(reached, trained=worker.model_step > 0)
    worker.tally.resume(resumed.first_step)
    if isinstance(tamper, StudiesModel):
        tamper.study(worker.trainer, member.genesis)
    decisions = _assemble(member, stores, resumed, vectors, phases, tamper)
    drivers = resumed.drivers(decisions.engines, decisions.keys)
    if isinstance(tamper, DrivesLinks):
        drivers.append(tamper.driver)
    return NodeParts(
        member=member,
        core=decisions.engines.core,
        worker=worker,
        worker_thread=worker_thread,
        drivers=drivers,
        site=None,
        signer=stores.signer,
        signed=decisions.engines.model_certificate,
        faults=decisions.faults,
        phases=phases,
        history=history,
        stopped=stopped,
        complete_result=lambda result: result,
    )


def _history(member: AdmittedMember, length: int) -> History:
    genesis, share = member.genesis, member.config.monitoring_time_share
    names, recipe = [one.name for one in genesis.members], genesis.resolved_recipe
    left_out, steps = genesis.left_out_index, genesis.training.steps
    return History(names, member.me, recipe, genesis.f, length, time_share=share, left_out=left_out, steps=steps)


def _resume(prepared: Prepared, context: WorkerContext, stores: Stores, vectors: VectorStore) -> Resumed:
    """Builds the worker of the network's recipe, in the state in which the node has stopped."""
    recipe = context.member.genesis.resolved_recipe
    if recipe.consensus is None:
        from p2pnode.node.steps.resume import resume_steps

        return resume_steps(context, prepared.learner, stores, vectors, prepared.examiner)
    if recipe.collusion or recipe.shares_noise:
        from p2pnode.node.rounds.masked.resume import resume_masked_rounds

        return resume_masked_rounds(context, prepared, stores)
    return resume_rounds(context, prepared, stores)


class _Decisions(NamedTuple):
    """The part of a node that decides, with the objects that check its peers' signatures and record their faults."""

    engines: Assembly
    keys: VerificationCache
    faults: FaultLog


def _assemble(
    member: AdmittedMember,
    stores: Stores,
    resumed: Resumed,
    vectors: VectorStore,
    phases: PhaseTimer,
    tamper: ByzantineWrapper | None,
) -> _Decisions:
    """Builds the node's core, which goes on where the worker has resumed."""
    home, genesis, config, work = member.home, member.genesis, member.config, resumed.rounds
    ring = SignatureVerifier([bytes.fromhex(one.public_key) for one in genesis.members], partial(timed, phases=phases))
    verify, signer = VerificationCache(ring, _CACHED_SIGNATURES_MAX), TimedSigner(stores.signer, phases)
    faults = FaultLog(home, genesis, config, verify, member.log)
    start = _core_start(member, stores, resumed, vectors, faults)
    if any((recovered := counts(stores.kept)).values()):
        member.log.info("rounds recovered", **recovered)
    sign_batch = _batch_signing(stores.signer, phases) if batch_signatures.enabled_for(genesis.committee.n) else None
    reused_bytes_min = vectors.nbytes if genesis.resolved_recipe.codec else 0
    partials: PartialTransfers[Any] = PartialTransfers(None if work is None else work.folders, reused_bytes_min)
    corrupt = None
    if work is not None and isinstance(tamper, CorruptsRounds):
        corrupt = partial(tamper.corrupt, work=work, genesis=genesis)
    gate: Gate = OPEN
    if genesis.is_upgrade or stores.earlier_sums:
        gate = UpgradeGate(genesis, resumed.worker.model_step, stores.earlier_sums, stores.round_log, home.path)
    engines = assemble(
        genesis, start, signer, verify, vectors, partials, faults.scores, sign_batch, tamper, corrupt, gate
    )
    if config.record and tamper is None:
        from p2pnode.node.runtime.recording import record

        record(engines.core, vectors, signer, start, genesis, home.new_recording())
    return _Decisions(engines, verify, faults)


def _core_start(
    member: AdmittedMember, stores: Stores, resumed: Resumed, vectors: VectorStore, faults: FaultLog
) -> CoreStart:
    genesis, config, replica = member.genesis, member.config, resumed.worker.replica
    kept = stores.kept
    if genesis.is_upgrade and genesis.recipe.name == "consensus":  # No change may take effect in a round that is over.
        kept = replace(kept, unsigned=max(kept.unsigned, resumed.worker.model_step + 1))
    return CoreStart(
        member=member.me,
        length=vectors.length,
        retained=_retained_steps(genesis, vectors.nbytes),
        first_step=resumed.first_step,
        proposed=resumed.proposed,
        proofs=dict(faults.proofs),
        grace_s=_grace_s(member),
        spare_vectors=_SPARE_BYTES // vectors.nbytes,
        own_in_memory=_own_fit_in_memory(genesis, vectors.nbytes),
        ban_s=config.ban_s,
        score_half_life_s=config.score_half_life_s,
        scores=faults.scores.dump(genesis.network, now := time.monotonic(), 0.0),
        now=now,
        changes=load_memory(member.home, genesis.network, stores.signer),
        model_step=resumed.worker.model_step,
        rounds=None if replica is None else RoundsStart(replica.plan, replica.position, kept),
        start_wait_s=resumed.start_wait_s,
    )


def _grace_s(member: AdmittedMember) -> float:
    """Returns the seconds for which the node stays after its last step, for peers that still need it."""
    config = member.config
    if member.genesis.leave_one_out and not read_record(member.home, member.genesis).has_result:
        return config.set_stay_s
    return config.shutdown_grace_s


def _batch_signing(signer: DurableSigner, phases: PhaseTimer) -> SignBatch:
    def sign(requests: list[SigningRequest]) -> None:
        with phases.during("signatures"):
            signer.sign_batch(requests)

    return sign


def _vector_store(member: AdmittedMember, length: int, outbox: Outbox) -> VectorStore:
    home, genesis, log = member.home, member.genesis, member.log
    recipe = genesis.resolved_recipe
    array, nbytes = ARRAYS[recipe.dtype], wire_bytes(length, recipe.dtype)

    def report_refused(why: str) -> None:
        log.warning("disk refuses", reason=why, instead="keep others' vectors of past steps in memory")

    in_memory = _own_fit_in_memory(genesis, nbytes)
    spill = SpillFile(home.path, array, nbytes // array.itemsize, report_refused) if recipe.total else None
    return VectorStore(length, recipe.dtype, _SPARE_BYTES // nbytes, None if in_memory else outbox.get, spill)


def _own_fit_in_memory(genesis: Genesis, nbytes: int) -> bool:
    recipe = genesis.resolved_recipe
    return recipe.retained_steps * recipe.slots(genesis.training.steps) * nbytes <= _RETAINED_BYTES


def _retained_steps(genesis: Genesis, nbytes: int) -> int:
    """Past steps whose vectors fit into the memory that is set aside for late peers."""
    recipe = genesis.resolved_recipe
    step_bytes = nbytes * recipe.slots(genesis.training.steps) * (genesis.committee.n if recipe.total else 1)
    return max(recipe.retained_steps, min(RETAINED_STEPS_MAX, _RETAINED_BYTES // step_bytes))
