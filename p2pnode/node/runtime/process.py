"""Runs one node as a process: locks its home, opens its log, handles signals and returns the exit code.

SIGTERM and SIGINT stop the node at any time. It finishes its current work, saves the model of its last step, and exits
with 0. Further SIGTERMs are ignored, because supervisors repeat them. A second SIGINT (Ctrl-C) ends the process at
once, like a crash. No signature is lost by it. SIGTERM does the same if the node's work hangs; see
`p2pnode.system.forced_exit`.
"""

import gc
from collections.abc import Callable
from dataclasses import dataclass
from functools import cache, partial
from pathlib import Path

import uvloop

from p2pnode.config.identity.keys import PassphrasePrompt, no_passphrase
from p2pnode.config.site.home import Home
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.errors import EXIT_FAILED, EXIT_GOOD, ConfigError
from p2pnode.extensions.user_code import absolute_reference, user_code_errors
from p2pnode.monitoring.levels import Console, Level
from p2pnode.monitoring.log import Log, open_log
from p2pnode.monitoring.tensorboard import folder_of_run, writing_metrics
from p2pnode.node.assembly import ByzantineWrapper
from p2pnode.node.endings.attempt import Attempt, is_failure
from p2pnode.node.endings.final_state import needs_model
from p2pnode.node.endings.record import read_record
from p2pnode.node.membership.upgrade import ended_outdated
from p2pnode.node.runtime.build import TaskTransform, build_node
from p2pnode.node.runtime.event_loop import NodeRuntime
from p2pnode.node.runtime.stop_signals import StopSignals
from p2pnode.storage.homes.run_files import genesis_in
from p2pnode.storage.homes.run_sets import RunSequence, stating_its_set
from p2pnode.system.files import exists
from p2pnode.system.start_directory import located
from p2pnode.training.tasks.user_task import built_own
from p2pnode.training.trainer import Trainer


@dataclass(frozen=True, slots=True)
class Byzantine:
    """Turns an honest node into a Byzantine one, or one with poisoned data, for tests.

    Args:
        attacks: names of the attacks, for the log.
        tamper: changes the messages that the node sends; None: the node keeps to the protocol.
        prepare: changes the training data.
    """

    attacks: str
    tamper: ByzantineWrapper | None
    prepare: TaskTransform


@dataclass(frozen=True, slots=True)
class _Options:
    """The arguments of `run_node` that apply to each of the node's networks."""

    byzantine: Byzantine | None
    console: Console
    ask: PassphrasePrompt
    source: str | None
    shown: Level
    tensorboard: Path | None
    stay: bool
    admin: str | None
    compare: bool


def run_node(
    home: Home,
    byzantine: Byzantine | None = None,
    console: Console = "none",
    ask: PassphrasePrompt = no_passphrase,
    source: str | None = None,
    shown: Level = "info",
    tensorboard: Path | None = None,
    ends_process: bool = False,
    stay: bool = False,
    admin: str | None = None,
    compare: bool = False,
) -> int:
    """Run the node of a home until it finishes or a signal stops it. Returns the exit code.

    With `leave_one_out`, the node takes all runs of its set; see `RunSequence`.

    Args:
        home: the node's files.
        byzantine: makes the node Byzantine, for tests.
        console: format of the events on the terminal.
        ask: returns the passphrase of an encrypted key.
        source: the task's code; None uses the entry in `node.toml`.
        shown: the lowest level to show.
        tensorboard: folder for TensorBoard files; None writes none.
        ends_process: as in `StopSignals`.
        stay: whether a finished node serves its dashboard and late peers until a signal stops it.
        admin: the address of the dashboard; None uses the entry in `node.toml`.
        compare: whether the site also trains alone, whatever `node.toml` says.

    Raises:
        ConfigError: if the home has an error; nothing was started.
        DiskError: if the disk is full at the start.
    """
    config = NodeConfig.load(home.config)
    # The task's code may change the directory.
    home, tensorboard = Home(home.path.absolute()), tensorboard and tensorboard.absolute()
    source = source and absolute_reference(source)
    ask = cache(ask)  # asks for the key once
    options = _Options(byzantine, console, ask, source, shown, tensorboard, stay, admin, compare)
    log = partial(open_log, home.log, config.name, console, shown, dict, config.log_bytes_max)
    with home.lock(), StopSignals(ends_process) as signals:
        while True:
            worst = _take_runs(home, config, options, signals)
            if signals.received:
                return worst
            _conclude_set(home, log)
            if not (stay and read_record(home).has_result):
                return worst
            if not _serve(home, config, options, signals):
                return worst


def _serve(home: Home, config: NodeConfig, options: _Options, signals: StopSignals) -> bool:
    """Serves the home's finished run without its task. Returns whether the task is needed again."""
    from p2pnode.node.endings.serving import serve  # A node that only trains never loads it.

    _free_ended_node(signals)
    log = open_log(home.log, config.name, options.console, options.shown, dict, config.log_bytes_max)
    served = config.model_copy(update={"admin": options.admin or config.admin})
    return serve(home, served, log, options.ask, signals, stays=options.stay)


def _free_ended_node(signals: StopSignals) -> None:
    """Collects the node that has ended. It has reference cycles, and the next `gc.freeze` would keep it forever."""
    signals.watch(None)
    gc.unfreeze()
    gc.collect()


def _take_runs(home: Home, config: NodeConfig, options: _Options, signals: StopSignals) -> int:
    """Run the home's present run, and then the rest of its set. Returns the first exit code that is not 0."""
    worst = EXIT_GOOD
    for place, _ in enumerate(RunSequence(home, locked=True)):
        if place:
            _free_ended_node(signals)
        elif options.stay and _has_ended_well(home) and not (options.compare and _lacks_comparison(home)):
            break
        if ended_outdated(home):
            if not options.stay:
                _serve(home, config, options, signals)
            if signals.received:
                break
        if ended_outdated(home):  # unless it has followed its peers into further steps
            worst = worst or (EXIT_FAILED if read_record(home).state == "failed" else EXIT_GOOD)
            continue
        with Attempt(home) as attempt:
            while (code := _run_in_network(home, config, options, signals, attempt)) is None:
                _free_ended_node(signals)
        worst = worst or code
        if signals.received:
            break
    return worst


def _lacks_comparison(home: Home) -> bool:
    from p2pnode.node.final_weights.own_runs import lacks_comparison  # Only `--compare` loads it.

    return lacks_comparison(home)


def _has_ended_well(home: Home) -> bool:
    """Returns whether the home can serve its present run without loading the task again."""
    state = read_record(home).state
    return state == "removed" or (state == "finished" and exists(home.final_state) and not needs_model(home))


def _conclude_set(home: Home, log: Callable[[], Log]) -> None:
    """Reports if the site's test data prefer a model of the home's set to the main one."""
    if (genesis := genesis_in(home.genesis)) is not None and stating_its_set(home, genesis).leave_one_out:
        from p2pnode.node.final_weights.preferred_model import record_preferred  # Only a set loads it.

        if (found := record_preferred(home)) is not None:
            log().warning("verdict", code=found.code, reason=found.message)


def _run_in_network(
    home: Home, config: NodeConfig, options: _Options, signals: StopSignals, attempt: Attempt
) -> int | None:
    """Run the node until its network ends. Returns the exit code, or None if another network follows."""
    node: NodeRuntime | None = None
    signals.watch(None)

    def where() -> dict[str, object]:
        return node.log_context() if node is not None else {}

    byzantine, source, tensorboard = options.byzantine, options.source, options.tensorboard
    log = open_log(home.log, config.name, options.console, options.shown, where, config.log_bytes_max)
    if (genesis := genesis_in(home.genesis)) is not None and (place := genesis.left_out_index) is not None:
        log.info("leaves out", site=genesis.left_out_name, run=f"{place + 2} of {len(genesis.members) + 1}")
        tensorboard = folder_of_run(tensorboard, genesis.left_out_name)
    tamper, prepare = None, None
    if byzantine is not None:
        tamper, prepare = byzantine.tamper, byzantine.prepare
        if tamper is not None:
            log.warning("this node is Byzantine", attacks=byzantine.attacks)
        else:
            log.warning("this node's data are poisoned", code="run.data-poisoned", attacks=byzantine.attacks)
    try:
        with user_code_errors():
            data_dir = located(config.data_dir) if config.data_dir else None
            task = None if source is None else partial(built_own, source, data_dir)
            node = build_node(
                home, log, tamper, prepare, options.ask, task, admin=options.admin, compare=options.compare
            )
    except Exception as error:
        attempt.report(log, error, ends_here=True)
        if isinstance(error, ConfigError):
            raise
        return EXIT_FAILED
    attempt.node_starts()
    gc.freeze()  # keeps torch's many objects out of garbage collection, which slows steps
    signals.watch(node)
    code = EXIT_GOOD
    try:
        uvloop.run(_run(node, log, signals, tensorboard))
    except Exception as error:
        attempt.report(log, error, ends_here=True)
        code = EXIT_FAILED if is_failure(error) else EXIT_GOOD
    if isinstance(trainer := node.worker.trainer, Trainer):
        trainer.close()
    return None if code == EXIT_GOOD and node.move_on() else code


async def _run(node: NodeRuntime, log: Log, signals: StopSignals, tensorboard: Path | None) -> None:
    signals.call(node.stop)
    async with writing_metrics(node.status, node.config.name, log, tensorboard, node.history):
        result = await node.run()
    if result is not None and node.decision is None:
        result.require_success()
