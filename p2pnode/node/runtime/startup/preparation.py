"""Prepares a node's learner: the built-in trainer of a task after a rehearsal, or that of the user's own script."""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from threading import get_ident
from typing import TYPE_CHECKING

import torch

from p2pnode.aggregation.kernels.threads import grant
from p2pnode.config.genesis import Genesis
from p2pnode.config.script_settings import require_read
from p2pnode.config.site.cores import usable_cores
from p2pnode.config.site.home import Home
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.config.site.threads import threads_for
from p2pnode.extensions.user_code import user_code_errors
from p2pnode.extensions.whereabouts import whereabouts
from p2pnode.monitoring.activity import reminding
from p2pnode.node.admission import keeps_privacy_ledger
from p2pnode.node.rounds.scores.examiner import Examiner
from p2pnode.node.runtime.startup.member import AdmittedMember
from p2pnode.node.runtime.status import Result
from p2pnode.node.runtime.task_setup import build_trainer, site_task
from p2pnode.sitedata.site import SiteData
from p2pnode.sitedata.site_task import SiteTask
from p2pnode.sitedata.spot_check import keep_split
from p2pnode.storage.homes.run_changes import keep_inputs
from p2pnode.system.files import exists
from p2pnode.training.devices import resolve_devices, stay_on, wait_for
from p2pnode.training.extra_round import ExtraRound, joined
from p2pnode.training.learner import Learner
from p2pnode.training.notices import Notices
from p2pnode.training.rehearsal import on_a_device_that_works, rehearse
from p2pnode.training.tasks.task import Task
from p2pnode.training.trainer import Trainer

if TYPE_CHECKING:
    from p2pnode.training.differential_privacy.private_gradients import PrivateSums

type TaskTransform = Callable[[Task], Task]
"""Changes the task that the genesis names."""


@dataclass(frozen=True, slots=True)
class Script:
    """The parts that the user's own training loop brings, in place of a task.

    Args:
        learner: trains from the network's initial weights.
        examiner: scores its model.
        check_data: checks its data; None if they are unknown.
        opens: gives what else it takes into the opening round.
        repeated_result: completes the result of a node whose run had finished before it started.
        thread: the id of the loop's thread.
    """

    learner: Learner
    examiner: Examiner | None
    check_data: Callable[[Home, Genesis, NodeConfig], SiteData] | None
    opens: Callable[[Genesis], ExtraRound | None]
    repeated_result: Callable[[Result], Result]
    thread: int | None = None


@dataclass(frozen=True, slots=True)
class Prepared:
    """A learner that is ready for its first step.

    Args:
        site: the node's data; None if only the user's own loop knows them.
        opening: the node's part in the opening round; None if there is no such round.
        examiner: scores the model; None leaves that to the built-in trainer.
    """

    learner: Learner
    site: SiteData | None
    opening: ExtraRound | None
    examiner: Examiner | None = None


def choose_threads(member: AdmittedMember, *, of_a_script: bool) -> None:
    """Without a setting, torch gets no more threads than it has, and a script keeps its own."""
    wanted, present = member.config.threads, torch.get_num_threads()
    grant(wanted)
    if wanted:
        torch.set_num_threads(wanted)
    elif not of_a_script and (threads := threads_for(member.genesis)) < present:
        torch.set_num_threads(threads)
    elif (cores := usable_cores()) < present:
        reason = f"torch has {present} threads, and this process may use {cores} cores, so they wait for each other"
        member.log.warning("not as set up", reason=f"{reason}. Remedy: set OMP_NUM_THREADS={cores}")


def prepare_learner(
    member: AdmittedMember,
    source: Script | Task | Callable[[], Task] | None,
    prepare: TaskTransform | None,
    used_steps: dict[bytes, int],
    worker_thread: ThreadPoolExecutor,
    stopped: Callable[[], bool],
) -> Prepared:
    """Builds the learner and checks its data. The log names each stage that takes long.

    Args:
        source: the owner's script or task, or what builds that task; None leaves it to the home and the registry.
        prepare: changes the task, as an attacker does.
        used_steps: as in `Stores`. A private run has spent the budget of these steps.
        worker_thread: runs the user's code, now and later, because some databases serve one thread only.
        stopped: returns whether the run is to end.

    Raises:
        ConfigError: if the task or the data do not fit the network.
    """
    home, genesis, log = member.home, member.genesis, member.log
    private = None
    if keeps_privacy_ledger(home, genesis):
        from p2pnode.node.runtime import private_run  # Other nodes never load differential privacy.

        private = partial(private_run.private_sums, home, genesis, member.key, used_steps)
    stages = ["loads its task"]

    @user_code_errors()
    def build() -> Prepared:
        if isinstance(source, Script):
            return _of_script(member, source)
        return _of_task(member, source, prepare, private, stopped, stages.append)

    def remind(seconds: int) -> None:
        place = whereabouts(builder)
        log.info("starting", doing=stages[-1], seconds=seconds, **({"held_up_by": place} if place else {}))

    builder = worker_thread.submit(get_ident).result()
    with reminding(remind):
        prepared = worker_thread.submit(build).result()
    keep_inputs(home, genesis)
    if prepared.site is not None:
        if digest := prepared.site.digest:  # Built-in data have none, and never change.
            network, samples = genesis.first_network.hex(), prepared.site.counts.trains_on
            has_trained = bool(genesis.first_step or used_steps.get(genesis.network))
            marks, is_part = prepared.site.marks(), prepared.site.is_part
            keep_split(home, network, samples, digest, marks, has_trained=has_trained, is_part=is_part)
        prepared.site.begin(log)
    return prepared


def _of_script(member: AdmittedMember, script: Script) -> Prepared:
    site = None if script.check_data is None else script.check_data(member.home, member.genesis, member.config)
    opening = joined(None if site is None else site.opening, script.opens(member.genesis))
    return Prepared(script.learner, site, opening, script.examiner)


def _of_task(
    member: AdmittedMember,
    task: Task | Callable[[], Task] | None,
    prepare: TaskTransform | None,
    private: Callable[[int, int], PrivateSums | None] | None,
    stopped: Callable[[], bool],
    begins: Callable[[str], None],
) -> Prepared:
    """Builds the trainer of a task, and rehearses a step. `begins` is told of each stage, as they may take minutes."""
    home, genesis, config, me, log = member.home, member.genesis, member.config, member.me, member.log
    stay_on(resolve_devices(config.device)[0])  # the user's code may name "cuda" before there is a trainer
    given = task() if callable(task) else task
    require_read(genesis.training.setting)
    begins("builds its model and data")
    # A restart writes the result anew, so it repeats a comparison that `run --compare` has asked for.
    compares = True if config.compare is None and exists(home.alone) else config.compare
    own = site_task(home, genesis, config, given, me).comparing(compares if genesis.left_out is None else False)
    if prepare is not None:
        changed = prepare(own)
        own = changed if isinstance(changed, SiteTask) else SiteTask.of(changed, own.site, own.rows, own.classes)
    warnings = Notices()
    warnings.send_to(lambda text: log.warning("not as set up", reason=text))  # once each, also after a second attempt

    def rehearsed(device: str) -> Trainer:
        settings = config.model_copy(update={"device": device})
        trainer = build_trainer(home, genesis, settings, me, own, private=private)
        # The test data of a shared task are not the site's own, so they choose a model only on request.
        if own.untrained is not None or not own.shared:
            from p2pnode.node.final_weights.own_training import OwnTraining

            at_home = OwnTraining(own, trainer, settings, stopped)
            own.site.compare = None if own.untrained is None else at_home.compare
            own.site.own_models = at_home.candidates
        own.site.calibration = partial(own.calibration, trainer.module)
        own.site.roc = partial(own.roc, trainer.module)
        trainer.notices.send_to(warnings.add)
        trainer.resets.send_to(lambda text: log.warning("state reset", reason=text))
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
    if trainer.common_epoch is not None and trainer.own_epoch is not None:
        own.site.peers.share_epoch(trainer.own_epoch, trainer.common_epoch.hear)
    of_the_loader, of_this_node = trainer.batch_sizes
    if of_the_loader not in (None, of_this_node):
        reason = (
            f"data: the node takes batches of {of_this_node}, not its DataLoader's {of_the_loader}. Remedy: set "
            "local_batch in node.toml"
        )
        log.warning("batch size", reason=reason, of_the_loader=of_the_loader, of_this_node=of_this_node)
    return Prepared(trainer, own.site, own.opening)
