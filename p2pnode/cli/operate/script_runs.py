"""The form `p2pnode run HOME -- python SCRIPT`, which starts a script once for each run that the home has to do."""

import json
import os
import shlex
import signal
import subprocess
import threading
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from types import FrameType

import typer

from p2pnode.cli.console import print_notes, print_status
from p2pnode.cli.draft.inheritance import given_of
from p2pnode.cli.failures import warn_of
from p2pnode.config.genesis import Genesis
from p2pnode.config.identity import passphrase
from p2pnode.config.site.home import Home, load_genesis
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.errors import EXIT_FAILED, EXIT_GOOD, ConfigError
from p2pnode.loop import environment
from p2pnode.node.endings.final_state import needs_model
from p2pnode.node.endings.record import read_record
from p2pnode.node.endings.script import record_script
from p2pnode.node.endings.states import BY_SIGNAL, STOP_SIGNALS
from p2pnode.node.final_weights.own_runs import choice_in, next_step, own_runs_due
from p2pnode.storage.homes.run_sets import RunSequence, stating_its_set
from p2pnode.system import forced_exit, interrupts
from p2pnode.system.user_text import quoted

_KILL_AFTER_S = forced_exit.GRACE_S + forced_exit.HUNG_S
"""A node ends its process sooner after SIGTERM. But a script may ignore the signal before or after its training."""

_OWN_FILES = f"Files that the script saves while it trains are of this model; {environment.LEFT_OUT} tells it so"

_WITH_A_SCRIPT = {"attack", "accomplices", "admin", "stay", "tensorboard", "compare"}
"""The options of `run` that reach a script's node."""


@dataclass(frozen=True)
class Wishes:
    """How the owner wants a script to run.

    Args:
        folder: in which the script starts; None for the present one.
        attacks, accomplices, admin, stay, compare: as the options of `run`.
        repeats: whether the script runs even if it has ended well before.
        tensorboard: as the option of `run`.
    """

    folder: str | None = None
    attacks: Sequence[str] = ()
    accomplices: Sequence[str] = ()
    admin: str | None = None
    stay: bool = False
    repeats: bool = True
    tensorboard: Path | None = None
    compare: bool = False

    def variables(self) -> dict[str, str]:
        """Returns the environment variables that pass these wishes on to the script's node.

        Raises:
            ConfigError: if an attack needs the script's data.
        """
        variables = {} if self.admin is None else {environment.ADMIN: self.admin}
        if self.tensorboard is not None:
            variables[environment.TENSORBOARD] = str(self.tensorboard.absolute())
        if self.attacks:
            from p2pnode.testbed.testnet.scripts import BYZANTINE, require_no_attack_on_data

            require_no_attack_on_data(self.attacks)
            orders = {"attacks": self.attacks, "liars": self.accomplices, "byzantine": BYZANTINE}
            variables[environment.TESTNET] = json.dumps(orders)
        return variables


class _Script:
    """Runs the user's command, and passes signals on to it.

    Attributes:
        line: the command as a shell takes it.
        stopped: whether a signal has come, so that no further run may begin.
    """

    def __init__(self, command: Sequence[str], folder: str | None, variables: Mapping[str, str]) -> None:
        self._command, self._folder, self._variables = command, folder, variables
        self._process: subprocess.Popen[bytes] | None = None
        self.line, self.stopped = shlex.join(command), False

    def stop(self, number: int, _: FrameType | None) -> None:
        """Handles a signal. The terminal sends Ctrl-C to the script too, and a second one would kill it."""
        self.stopped = True
        if self._process is not None and not (number == signal.SIGINT and _is_in_foreground()):
            self._process.send_signal(number)
        if self._process is not None and number != signal.SIGINT:
            _kill_later(self._process)

    def run(self, left_out: str, *, has_ended_well: bool = False, own_run: Mapping[str, str] | None = None) -> int:
        """Runs the script for the home's present run, and returns its exit code as a shell would."""
        variables = {
            **self._variables,
            environment.LEFT_OUT: left_out,
            environment.ENDED_WELL: "1" if has_ended_well else "",
            **(own_run or {}),
        }
        try:
            self._process = subprocess.Popen(self._command, cwd=self._folder, env=os.environ | variables)
        except OSError as error:
            raise ConfigError(
                f"{self.line}{f', in {self._folder}' if self._folder else ''}: {error.strerror}",
                remedy="end the command with `-- python SCRIPT`"
                + ", or correct script and script_dir in the home's node.toml" * bool(self._folder),
                code="script.cannot-start",
            ) from error
        if self.stopped:
            self._process.terminate()
            _kill_later(self._process)
        code = self._process.wait()
        return code if code >= 0 else BY_SIGNAL - code


def _kill_later(process: subprocess.Popen[bytes]) -> None:
    timer = threading.Timer(_KILL_AFTER_S, process.kill)
    timer.daemon = True
    timer.start()


def refuse_options(context: typer.Context) -> None:
    """Checks that `run` has no option that the script's own node would ignore.

    Raises:
        ConfigError: if it has one.
    """
    given = given_of(context)
    for option in context.command.params:
        if option.param_type_name == "option" and option.name in given - _WITH_A_SCRIPT:
            raise ConfigError(
                f"{option.opts[0]}: a script starts its node itself",
                remedy=f"leave the option out. The script takes a key's passphrase from {passphrase.VARIABLE}",
                code="option.not-applicable",
            )


def run_script(home: Home, command: Sequence[str], wishes: Wishes) -> int:
    """Runs the script for the home's present run, and then for each further run of its set. Returns the exit code.

    A script that has ended well runs again only if the owner wishes that. Otherwise the home serves its peers alone.

    Raises:
        ConfigError: if the home is invalid or in use, or the script cannot start, or ends without finishing its run.
    """
    config = NodeConfig.load(home.config)
    script = _Script(command, wishes.folder, wishes.variables() | {environment.HOME: str(home.path.absolute())})
    with ExitStack() as held:
        for number in STOP_SIGNALS:
            if signal.getsignal(number) != signal.SIG_IGN:
                held.callback(signal.signal, number, signal.signal(number, script.stop))
        script.stopped |= interrupts.came()
        while True:
            code = _take_runs(home, config, script, repeats=wishes.repeats)
            if (wishes.compare or config.compare) and not code and (compared := _compare(home, script)) is not None:
                code = compared
            if code is None:
                code = _tell_of_end(home, script)
            elif not (wishes.stay and read_record(home).has_result):
                _tell_of_choice(home)
                return code
            if script.stopped or not _serve(home, config, wishes, script):
                return code


def _take_runs(home: Home, config: NodeConfig, script: _Script, *, repeats: bool) -> int | None:
    """Starts the script for each run that the home has to do. Returns the exit code, or None if there was none."""
    runs, worst, taken = RunSequence(home), EXIT_GOOD, list[Genesis]()
    for _ in runs:
        if script.stopped:
            return worst
        is_repeated = read_record(home).is_complete and (bool(taken) or not repeats)
        if is_repeated and not (taken or needs_model(home)):
            _conclude_set(home, config)
            return None
        taken.append(genesis := load_genesis(home, config))
        code = _take_run(home, genesis, script, runs, is_repeated=is_repeated)
        if script.stopped or not runs.has_left:
            return code if code or script.stopped else _unfinished(home, script)
        worst = worst or (EXIT_GOOD if runs.was_called_back else code)
    # The peers waited in the other runs of the set, so these came before the results that the main run still owes.
    if all(genesis.left_out for genesis in taken) and read_record(home).script_due and not script.stopped:
        code = _take_run(home, load_genesis(home, config), script, runs, is_repeated=False)
        worst = worst or code
    _conclude_set(home, config)
    if taken[-1].left_out:
        print_status("[bold]ended[/]", f"all runs. `p2pnode export {quoted(home.path)} FILE` writes their models")
    return worst


def _take_run(home: Home, genesis: Genesis, script: _Script, runs: RunSequence, *, is_repeated: bool) -> int:
    """Runs the script for this genesis, and returns its exit code. If it `is_repeated`, it only lends its model."""
    run = partial(script.run, _announce(genesis), has_ended_well=is_repeated)
    if is_repeated:
        print_status("[bold]returns[/]", f"the node needs the model again, so {script.line} runs up to its training")
    ended = record_script(home, genesis, script.line, run, lambda: script.stopped or runs.was_called_back)
    if ended.state == "failed":
        print_status("[red]failed[/]", ended.description)
    elif ended.state == "finished" and not ended.has_joined and read_record(home, genesis).has_result:
        print_notes(f"{script.line} has ended before it started its node, so this does not count")
    return ended.exit_code or EXIT_GOOD


def _compare(home: Home, script: _Script) -> int | None:
    """Starts the script for each own model that the home lacks. Returns the exit code, or None if it lacks none."""
    code = None
    for kind in own_runs_due(home):
        if script.stopped:
            break
        doing = "alone" if kind == "alone" else "the joint model on at home"
        print_status("[bold]trains[/]", f"{doing}, with an empty folder as {environment.HOME}")
        with home.for_script().lock(), environment.of_own_run(home.path, kind) as variables:
            code = script.run("", own_run=variables)
        if code or script.stopped:
            break
    return code


def _tell_of_choice(home: Home) -> None:
    if choice := choice_in(home):
        print_status("[bold]choice[/]", f"{choice['summary']} {next_step(home, choice)}")


def _tell_of_end(home: Home, script: _Script) -> int:
    """Says why the script does not run, and returns the exit code of the run."""
    again = f"p2pnode run {shlex.quote(str(home.path))} -- {script.line}"
    text = "the script is not repeated, as it would overwrite its results, unless the members add steps"
    print_status("[bold]note[/]", f"{text}. `{again}` runs it again")
    record = read_record(home)
    if record.script is not None and record.script.state != "finished":
        print_status("[yellow]warning[/]", f"its last repetition did not end well: {record.script.description}")
    return EXIT_FAILED if warn_of(record.cause) else EXIT_GOOD


def _serve(home: Home, config: NodeConfig, wishes: Wishes, script: _Script) -> bool:
    """Serves the finished run. Returns whether the script is needed again."""
    from p2pnode.monitoring.log import open_log
    from p2pnode.node.endings.serving import serve
    from p2pnode.node.runtime.stop_signals import StopSignals

    config = config.model_copy(update={"admin": wishes.admin or config.admin})
    with home.lock(), StopSignals() as signals:
        log = open_log(home.log, config.name, "people", bytes_max=config.log_bytes_max)
        # A signal may have come while the modules were loading.
        return not script.stopped and serve(
            home, config, log, passphrase.passphrase_prompt(), signals, stays=wishes.stay
        )


def _conclude_set(home: Home, config: NodeConfig) -> None:
    """Reports if the site's test data prefer a model of the home's set to the main one."""
    if stating_its_set(home, load_genesis(home, config)).leave_one_out:
        from p2pnode.node.final_weights.preferred_model import record_preferred  # Only a set loads it.

        with home.lock():
            found = record_preferred(home)
        if found is not None:
            print_status("[bold yellow]verdict[/]", f"{found.message} [{found.code}]")


def _announce(genesis: Genesis) -> str:
    """Prints which site this run leaves out, and returns its name. That is empty in a main run."""
    left_out = genesis.left_out_name or ""
    if (index := genesis.left_out_index) is not None:
        place, sites = index + 1, len(genesis.members)
        print_status("[bold]leaves out[/]", f"{left_out}, site {place} of {sites}. {_OWN_FILES}")
    return left_out


def _unfinished(home: Home, script: _Script) -> int:
    print_status(
        "[red]unfinished[/]",
        f"{script.line} has ended, and the run of {home.path} has not. Remedy: let the script train in this "
        f"home, which {environment.HOME} names, and repeat the command",
    )
    return EXIT_FAILED


def _is_in_foreground() -> bool:
    """Returns whether this process and its children get the signals of a terminal's keys."""
    try:
        with open("/dev/tty", "rb") as terminal:  # noqa: PTH123
            return os.tcgetpgrp(terminal.fileno()) == os.getpgrp()
    except OSError:
        return False
