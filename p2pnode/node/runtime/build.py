"""Builds a node from its home, and resumes where it stopped.

A node loads only the features that its network or its site uses: the asynchronous engine, masks, differential privacy
and recording. So `build_node` imports each of them in the branch that needs it, before the first step begins.
"""

import asyncio
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol, TypeAlias, runtime_checkable

import torch

from p2pnode.aggregation.kernels.threads import grant
from p2pnode.arrays.vectors import ARRAYS, wire_bytes
from p2pnode.config.genesis import Genesis
from p2pnode.config.identity import batch_signatures
from p2pnode.config.identity.keys import PassphrasePrompt, SignatureVerifier, VerificationCache, no_passphrase
from p2pnode.config.recipe import RETAINED_STEPS_MAX
from p2pnode.config.site.cores import usable_cores
from p2pnode.config.site.home import Home, load_genesis, load_member
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.config.site.threads import threads_for
from p2pnode.extensions.user_code import user_code_errors
from p2pnode.monitoring.activity import reminding
from p2pnode.monitoring.history import History
from p2pnode.monitoring.log import Log
from p2pnode.monitoring.phase_timer import PhaseTimer, TimedSigner, timed
from p2pnode.monitoring.run_warnings import OPENED
from p2pnode.node.admission import admit, keeps_privacy_ledger
from p2pnode.node.assembly import ByzantineWrapper, assemble
from p2pnode.node.core_start import CoreStart, RoundsStart
from p2pnode.node.events import Action
from p2pnode.node.membership.decisions import latest_genesis, load_memory
from p2pnode.node.rounds.learning import COPIED
from p2pnode.node.rounds.payloads import CorruptsRounds, counts, recover
from p2pnode.node.rounds.round_worker import RoundWorker
from p2pnode.node.rounds.scores.examiner import Examiner
from p2pnode.node.runtime.driver import Driver, DriverContext
from p2pnode.node.runtime.event_loop import PHASES, NodeRuntime
from p2pnode.node.runtime.fault_log import FaultLog
from p2pnode.node.runtime.resume import Resumed, Watchers, resume_rounds
from p2pnode.node.runtime.task_setup import build_trainer, site_task
from p2pnode.node.runtime.worker import OnStep
from p2pnode.protocols.header import PeerId, SigningRequest
from p2pnode.protocols.reconfiguration import Memory
from p2pnode.protocols.rounds.effects import Kept
from p2pnode.sitedata.site import SiteData
from p2pnode.sitedata.site_task import SiteTask
from p2pnode.storage.checkpoint import Outbox, load_checkpoint
from p2pnode.storage.homes.run_changes import keep_inputs, paused_networks, take_up
from p2pnode.storage.partial_transfers import PartialTransfers
from p2pnode.storage.round_log import RoundLog
from p2pnode.storage.signer import DurableSigner
from p2pnode.storage.spill_file import SpillFile
from p2pnode.storage.vector_store import VectorStore
from p2pnode.training.devices import resolve_devices, stay_on, wait_for
from p2pnode.training.extra_round import ExtraRound, joined
from p2pnode.training.learner import Learner
from p2pnode.training.notices import Notices
from p2pnode.training.rehearsal import on_a_device_that_works, rehearse
from p2pnode.training.tasks.task import Task
from p2pnode.training.trainer import Trainer

if TYPE_CHECKING:
    from p2pnode.training.differential_privacy.private_gradients import PrivateSums

_CACHED_SIGNATURES_MAX = 4096
"""Valid signatures kept in the cache: about 3 MiB. A step of 32 members has 682."""

_RETAINED_BYTES = 64 * 2**20
"""Memory for vectors of past steps, which a node sends again to peers that connect late. Of a total broadcast these are
everyone's. If the node's own of `Recipe.retained_steps` do not fit, it reads them from disk."""

_SPARE_BYTES = 32 * 2**20
"""Memory for peers' vectors of finished slots. Above this limit each new vector evicts the oldest one; of a total
broadcast, where a slow peer may need anyone's, to disk."""

TaskTransform: TypeAlias = Callable[[Task], Task]
"""Changes the task that the genesis names."""


@runtime_checkable
class DrivesLinks(Protocol):
    """The part of a Byzantine node that has actions of its own."""

    def driver(self, context: DriverContext) -> Driver: ...


def build_node(
    home: Home,
    log: Log,
    tamper: ByzantineWrapper | None = None,
    prepare: TaskTransform | None = None,
    ask: PassphrasePrompt = no_passphrase,
    task: Task | Callable[[], Task] | None = None,
    on_step: OnStep | None = None,
    learner: Learner | None = None,
    check_data: Callable[[Home, Genesis, NodeConfig], SiteData] | None = None,
    examiner: Examiner | None = None,
    opens: Callable[[Genesis], ExtraRound | None] = lambda _: None,
    placed: torch.device | None = None,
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
        learner: trains in place of the built-in trainer, from the network's initial weights. It needs no task.
        check_data: checks the data of that learner, if they are known.
        examiner: scores the model of that learner.
        opens: gives what else that learner takes into the opening round.
        placed: the GPU on which the user has put the model. The node trains there, unless its home names a device.

    Raises:
        ConfigError: if anything in the home is wrong or missing.
        JournalError: if the record of what was signed is damaged or missing.
        DiskError: if the disk refuses what must be written.
    """
    config = NodeConfig.load(home.config)
    if placed is not None and config.device == "auto":
        config = config.model_copy(update={"device": str(placed)})
    genesis = open_run(home, config, log)
    me, key = load_member(home, genesis, config.name, ask)
    recipe = genesis.resolved_recipe
    _choose_threads(config, genesis, log, of_a_script=learner is not None)

    report = _UnusableFiles(home, log)
    # The vectors that a killed process left are durable before the signer gives up the reservation of their steps.
    outbox = Outbox(home.outbox, genesis.network, report, 1 + recipe.retained_steps)
    round_log = RoundLog(home.rounds, genesis.network, report)
    kept = recover(round_log)
    signer = DurableSigner(key, home.journal, genesis.network)
    signer.paused = paused_networks(home)
    used_steps = _used_steps(signer, outbox, kept, genesis.network)
    private = record_rows = None
    if keeps_privacy_ledger(home, genesis):
        from p2pnode.node.runtime import private_run

        private = partial(private_run.private_sums, home, genesis, key, used_steps)
        record_rows = partial(private_run.record_rows, home, genesis, key.public_key, used_steps)

    stopped = asyncio.Event()
    stages = ["loads its task"]

    @user_code_errors()
    def build_and_rehearse() -> tuple[Learner, SiteData | None, ExtraRound | None]:
        if learner is not None:
            checked = None if check_data is None else check_data(home, genesis, config)
            return learner, checked, joined(None if checked is None else checked.opening, opens(genesis))
        return _built_in_learner(home, genesis, config, me, task, prepare, private, stopped.is_set, stages.append, log)

    worker_thread = ThreadPoolExecutor(1, thread_name_prefix="worker")
    try:
        with reminding(lambda seconds: log.info("starting", doing=stages[-1], seconds=seconds)):
            trainer, site, opening = worker_thread.submit(build_and_rehearse).result()
        keep_inputs(home, genesis)
        if record_rows is not None and isinstance(trainer, Trainer) and isinstance(trainer.task, SiteTask):
            note = record_rows(trainer.task)
            if note is not None and genesis.score_every and config.share_scores:
                log.warning("scores kept", code=note.code, reason=note.message)
                config = config.model_copy(update={"share_scores": False})
        if site is not None:
            site.begin(log)
        length = recipe.vector_length(trainer.length)
    except BaseException:
        signer.close()
        raise
    vectors = _vector_store(home, genesis, length, outbox, log)
    phases = PhaseTimer(PHASES, rest="idle")
    names = [member.name for member in genesis.members]
    history = History(
        names, me, recipe, genesis.f, length, time_share=config.monitoring_time_share, left_out=genesis.left_out_index
    )
    checkpoint = load_checkpoint(home.checkpoint, genesis.first_network, report, COPIED if recipe.consensus else ())
    watchers = Watchers(phases, history, log, on_step, stopped.is_set)
    round_worker = partial(RoundWorker, home, genesis, config, trainer, *watchers, opening=opening, examiner=examiner)
    if recipe.consensus is None:
        from p2pnode.node.steps.resume import resume_steps

        resumed = resume_steps(
            home, genesis, config, me, trainer, watchers, checkpoint, round_log, outbox, vectors, signer
        )
    elif recipe.collusion or recipe.shares_noise:
        from p2pnode.node.rounds.masked.resume import resume_masked_rounds

        resumed = resume_masked_rounds(
            round_worker, checkpoint, home, genesis, round_log, kept, me, key, trainer.length
        )
    else:
        resumed = resume_rounds(round_worker(), checkpoint, home, genesis, round_log)
    worker, rounds = resumed.worker, resumed.rounds
    reached = max(genesis.first_step, worker.model_step, outbox.next_step - 1)
    worker.work.resume(reached, trained=worker.model_step > 0)
    worker.tally.resume(resumed.first_step)
    ring = SignatureVerifier([bytes.fromhex(member.public_key) for member in genesis.members])
    keys = VerificationCache(ring, _CACHED_SIGNATURES_MAX)
    verify, timed_signer = timed(keys, phases), TimedSigner(signer, phases)
    faults = FaultLog(home, genesis, config, verify, log)
    changes = load_memory(home, genesis.network, signer)
    kept = replace(kept, unsigned=signer.unsigned_steps.get(genesis.network, 0))
    if any((recovered := counts(kept)).values()):
        log.info("rounds recovered", **recovered)
    start = _core_start(genesis, config, me, vectors, resumed, kept, faults, changes)
    if genesis.leave_one_out and not home.result.exists():
        # The members would wait for an absent peer in their next run anyway. Here that peer still gets this model.
        start = replace(start, grace_s=max(start.grace_s, config.first_wait))
    sign_batch = _batch_signing(signer, phases) if batch_signatures.enabled_for(genesis.committee.n) else None
    partials: PartialTransfers[Any] = PartialTransfers(None if rounds is None else rounds.folders)
    engines = assemble(genesis, start, timed_signer, verify, vectors, partials, faults.scores, sign_batch, tamper)
    if rounds is not None and engines.rounds is not None and isinstance(tamper, CorruptsRounds):
        engines.rounds.handler = tamper.corrupt(engines.rounds.rounds, rounds, genesis)
    if worker.final is not None and engines.rounds is not None:
        sealing = engines.rounds.rounds.sealing
        worker.final.signed = lambda: sealing.certificate
    if config.record and tamper is None:
        from p2pnode.node.runtime.recording import record

        record(engines.core, vectors, timed_signer, start, genesis, home.new_recording())
    node = NodeRuntime(
        home,
        genesis,
        config,
        key,
        engines.core,
        worker,
        signer,
        faults,
        phases,
        history,
        log,
        stopped,
        worker_thread,
        [*resumed.drivers(engines, keys), *([tamper.driver] if isinstance(tamper, DrivesLinks) else []), _LastTally],
    )
    node.site = site
    return node


def _choose_threads(config: NodeConfig, genesis: Genesis, log: Log, *, of_a_script: bool) -> None:
    """Without a setting, torch gets no more threads than it has, and a script keeps its own."""
    present = torch.get_num_threads()
    grant(config.threads)
    if config.threads:
        torch.set_num_threads(config.threads)
    elif not of_a_script and (threads := threads_for(genesis)) < present:
        torch.set_num_threads(threads)
    elif (cores := usable_cores()) < present:
        reason = f"torch has {present} threads, and this process may use {cores} cores, so they wait for each other"
        log.warning("not as set up", reason=f"{reason}. Remedy: set OMP_NUM_THREADS={cores}")


def open_run(home: Home, config: NodeConfig, log: Log) -> Genesis:
    """Make the run of the home's genesis the present one. Returns the genesis of its last network.

    Call it before reading the home's initial weights or checkpoint, which may be those of another run until then.

    Raises:
        ConfigError: if the genesis is wrong, the home may not enter it, or the node cannot resume its run.
        JournalError: if the record of what was signed is damaged or missing.
        DiskError: if the disk fails.
    """
    genesis = load_genesis(home, config)
    log.info(OPENED, network=genesis.first_network.hex())

    def pass_gate(entered: Genesis) -> None:
        for note in admit(home, config, entered):
            log.warning("other terms", code=note.code, reason=note.message)

    pass_gate(genesis)
    take_up(home, genesis, lambda text: log.warning("files kept", reason=text))
    if (latest := latest_genesis(home, genesis)).network != genesis.network:  # as after a crash during a change
        pass_gate(latest)
    return latest


def _built_in_learner(
    home: Home,
    genesis: Genesis,
    config: NodeConfig,
    me: PeerId,
    task: Task | Callable[[], Task] | None,
    prepare: TaskTransform | None,
    private: "Callable[[int, int], PrivateSums | None] | None",
    stopped: Callable[[], bool],
    begins: Callable[[str], None],
    log: Log,
) -> tuple[Learner, SiteData, ExtraRound | None]:
    """The trainer of a task, after a rehearsal. `begins` is told of each stage, as they may take minutes."""
    stay_on(resolve_devices(config.device)[0])  # the user's code may name "cuda" before there is a trainer
    given = task() if callable(task) else task
    begins("builds its model and data")
    own = site_task(home, genesis, config, given, me).comparing(config.compare if genesis.left_out is None else False)
    if prepare is not None:
        changed = prepare(own)
        own = changed if isinstance(changed, SiteTask) else SiteTask.of(changed, own.site, own.rows, own.classes)
    warnings = Notices()
    warnings.send_to(lambda text: log.warning("not as set up", reason=text))  # once each, also after a second attempt

    def rehearsed(device: str) -> Trainer:
        settings = config.model_copy(update={"device": device})
        trainer = build_trainer(home, genesis, settings, me, own, private=private)
        if own.untrained is not None:
            own.site.compare = partial(own.compare, trainer.module, settings, stopped)
        own.site.calibration = partial(own.calibration, trainer.module)
        trainer.notices.send_to(warnings.add)
        trainer.start_workers()
        begins("rehearses a step")
        try:
            rehearse(trainer)
        except BaseException:
            trainer.close()
            raise
        return trainer

    trainer = on_a_device_that_works(config.device, rehearsed, lambda why: log.warning("left the GPU", reason=why))
    wait_for(each.device for each in trainer.parameters())  # the caller of `fit` reads them next, on its own stream
    of_the_loader, of_this_node = trainer.batch_sizes
    if of_the_loader not in (None, of_this_node):
        reason = (
            f"data: the node takes batches of {of_this_node}, not its DataLoader's {of_the_loader}. Remedy: set "
            "local_batch in node.toml"
        )
        log.warning("batch size", reason=reason, of_the_loader=of_the_loader, of_this_node=of_this_node)
    return trainer, own.site, own.opening


def _used_steps(signer: DurableSigner, outbox: Outbox, kept: Kept, network: bytes) -> dict[bytes, int]:
    """For each network, the first step of which the node has sent nothing, and saved nothing to send."""
    steps = signer.unsigned_steps
    saved = max([outbox.next_step, *(slot.step + 1 for slot in kept.own)])
    return steps | {network: max(steps.get(network, 0), saved)} if saved else steps


def _core_start(
    genesis: Genesis,
    config: NodeConfig,
    me: PeerId,
    vectors: VectorStore,
    resumed: Resumed,
    kept: Kept,
    faults: FaultLog,
    changes: Memory,
) -> CoreStart:
    replica = resumed.worker.replica
    return CoreStart(
        member=me,
        length=vectors.length,
        retained=_retained_steps(genesis, vectors.nbytes),
        first_step=resumed.first_step,
        proposed=resumed.proposed,
        proofs=dict(faults.proofs),
        grace_s=config.shutdown_grace_s,
        spare_vectors=_SPARE_BYTES // vectors.nbytes,
        own_in_memory=_own_fit_in_memory(genesis, vectors.nbytes),
        ban_s=config.ban_s,
        score_half_life_s=config.score_half_life_s,
        scores=faults.scores.dump(genesis.network, now := time.monotonic(), 0.0),
        now=now,
        changes=changes,
        model_step=resumed.worker.model_step,
        rounds=None if replica is None else RoundsStart(replica.plan, replica.position, kept),
    )


def _batch_signing(signer: DurableSigner, phases: PhaseTimer) -> Callable[[list[SigningRequest]], None]:
    def sign(requests: list[SigningRequest]) -> None:
        with phases.during("signatures"):
            signer.sign_batch(requests)

    return sign


def _vector_store(home: Home, genesis: Genesis, length: int, outbox: Outbox, log: Log) -> VectorStore:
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


class _LastTally(Driver):
    """Saves the tally when the node stops."""

    def __init__(self, context: DriverContext) -> None:
        self._context = context

    def perform(self, action: Action) -> bool:
        return False

    def save_last_state(self, *, finished: bool) -> None:
        self._context.status.record_totals()
        self._context.worker.tally.save(stops=True)


class _UnusableFiles:
    """Logs once of each damaged file what the node does without it, and what is lost."""

    def __init__(self, home: Home, log: Log) -> None:
        self._checkpoint = home.checkpoint
        self._rounds = home.rounds
        self._log = log
        self._reported: set[Path] = set()

    def __call__(self, path: Path, why: str) -> None:
        if path in self._reported:
            return
        self._reported.add(path)
        if path == self._checkpoint:
            instead = "go on with the first model, until an exchange brings that of the peers"
            lost = "what this node learned since"
        elif path.parent == self._rounds:
            instead, lost = "fetch it from the peers", "an update or a decision"
        else:
            instead = "compute this vector again, and say nothing in its slot if it comes out otherwise"
            lost = "one vector of this node"
        self._log.warning("file unusable", file=str(path), reason=why, instead=instead, lost=f"{lost}; nothing signed")
