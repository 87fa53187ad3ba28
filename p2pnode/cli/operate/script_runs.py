"""The form `p2pnode run HOME -- python SCRIPT`, which starts a script once for each run that the home has to do."""

import asyncio
import json
import os
import shlex
import signal
import subprocess
import threading
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from types import FrameType

import typer

from p2pnode.cli.console import print_status
from p2pnode.cli.draft.inheritance import given_of
from p2pnode.config.genesis import Genesis
from p2pnode.config.identity import passphrase
from p2pnode.config.site.home import Home, load_genesis
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.errors import EXIT_FAILED, EXIT_GOOD, ConfigError
from p2pnode.loop import environment
from p2pnode.outputs.history import HistoryJson
from p2pnode.storage.homes.run_sets import RunSequence, stating_its_set
from p2pnode.system import forced_exit, interrupts

_KILL_AFTER_S = forced_exit.GRACE_S + forced_exit.HUNG_S
"""A node ends its process sooner after SIGTERM. But a script may ignore the signal before or after its training."""

_OWN_FILES = f"Files that the script saves while it trains are of this model; {environment.LEFT_OUT} tells it so"

_SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP)

_WITH_A_SCRIPT = {"attack", "accomplices", "admin", "stay"}
"""The options of `run` that reach a script's node."""


@dataclass(frozen=True)
class Wishes:
    """How the owner wants a script to run.

    Args:
        folder: in which the script starts; None for the present one.
        attacks, accomplices, admin, stay: as the options of `run`.
    """

    folder: str | None = None
    attacks: Sequence[str] = ()
    accomplices: Sequence[str] = ()
    admin: str | None = None
    stay: bool = False

    def variables(self) -> dict[str, str]:
        """Returns the environment variables that pass the attacks and the admin address on to the script's node.

        Raises:
            ConfigError: if an attack needs the script's data.
        """
        variables = {} if self.admin is None else {environment.ADMIN: self.admin}
        if self.attacks:
            from p2pnode.testbed.testnet.scripts import BYZANTINE, require_no_attack_on_data

            require_no_attack_on_data(self.attacks)
            orders = {"attacks": self.attacks, "liars": self.accomplices, "byzantine": BYZANTINE}
            variables[environment.TESTNET] = json.dumps(orders)
        return variables


class _Script:
    """Runs the user's command, and passes signals on to it.

    Attributes:
        stopped: whether a signal has come, so that no further run may begin.
    """

    def __init__(self, command: Sequence[str], folder: str | None, variables: Mapping[str, str]) -> None:
        self._command, self._folder, self._variables = command, folder, variables
        self._process: subprocess.Popen[bytes] | None = None
        self.stopped = False

    def stop(self, number: int, _: FrameType | None) -> None:
        """Handles a signal. The terminal sends Ctrl-C to the script too, and a second one would kill it."""
        self.stopped = True
        if self._process is not None and not (number == signal.SIGINT and _is_in_foreground()):
            self._process.send_signal(number)
        if self._process is not None and number != signal.SIGINT:
            _kill_later(self._process)

    def run(self, left_out: str) -> int:
        """Runs the script for the home's present run, and returns its exit code as a shell would."""
        variables = {**self._variables, environment.LEFT_OUT: left_out}
        try:
            self._process = subprocess.Popen(self._command, cwd=self._folder, env=os.environ | variables)
        except OSError as error:
            raise ConfigError(
                f"{shlex.join(self._command)}{f', in {self._folder}' if self._folder else ''}: {error.strerror}",
                remedy="end the command with `-- python SCRIPT`"
                + ", or correct script and script_dir in the home's node.toml" * bool(self._folder),
                code="script.cannot-start",
            ) from error
        if self.stopped:
            self._process.terminate()
            _kill_later(self._process)
        code = self._process.wait()
        return code if code >= 0 else 128 - code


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

    Raises:
        ConfigError: if the home is invalid or in use, or the script cannot start, or ends without finishing its run.
    """
    config, worst = NodeConfig.load(home.config), EXIT_GOOD
    variables = wishes.variables() | {environment.HOME: str(home.path.absolute())}
    with ExitStack() as held:
        page = Path(held.enter_context(TemporaryDirectory()), "page.json") if wishes.stay else None
        script = _Script(command, wishes.folder, variables | ({environment.LAST_PAGE: str(page)} if page else {}))
        for number in _SIGNALS:
            if signal.getsignal(number) != signal.SIG_IGN:
                held.callback(signal.signal, number, signal.signal(number, script.stop))
        script.stopped |= interrupts.came()
        runs, left_out = RunSequence(home), ""
        for _ in runs:
            if script.stopped:
                return worst
            left_out = _announce(load_genesis(home, config))
            code = script.run(left_out)
            if script.stopped or not runs.has_left:
                return code if code or script.stopped else _unfinished(home, command)
            worst = worst or (EXIT_GOOD if runs.was_called_back else code)
        _conclude_set(home, config)
        if left_out:
            print_status("[bold]ended[/]", f"all runs. `p2pnode export {home.path} FILE` writes their models")
        if page is not None and page.exists():
            failure = f"{shlex.join(command)} has ended with the exit code {worst}" if worst else None
            print_status("[bold]node stays[/]", failure or "the script has ended")
            with home.lock():
                config = config.model_copy(update={"admin": wishes.admin or config.admin})
                asyncio.run(_stay(home, config, page, failure, script))
    return worst


def _conclude_set(home: Home, config: NodeConfig) -> None:
    """Reports if the site's test data prefer a model of the home's set to the main one."""
    if stating_its_set(home, load_genesis(home, config)).leave_one_out:
        from p2pnode.node.final_weights.preferred_model import record_preferred  # Only a set loads it.

        with home.lock():
            found = record_preferred(home)
        if found is not None:
            print_status("[bold yellow]verdict[/]", f"{found.message} [{found.code}]")


async def _stay(home: Home, config: NodeConfig, page: Path, failure: str | None, script: _Script) -> None:
    """Serves the last page of the script's node until a signal comes. `failure` is that of the script."""
    from p2pnode.monitoring.home_server import HomeServer

    last, stopped = json.loads(page.read_bytes()), asyncio.Event()
    failure = last["status"]["failure"] = last["status"].get("failure") or failure  # The node knows the cause.
    for number in _SIGNALS:
        if signal.getsignal(number) != signal.SIG_IGN:
            asyncio.get_running_loop().add_signal_handler(number, stopped.set)

    def history(since: int) -> HistoryJson:
        found: HistoryJson = last["history"].copy()
        found["steps"] = [one for one in found["steps"] if one["step"] >= since]
        found["measured"] = [one for one in found["measured"] if one["step"] >= since]
        return found

    if not script.stopped:
        await HomeServer(home, config, last["status"].copy, lambda: failure, history).serve_until(stopped)


def _announce(genesis: Genesis) -> str:
    """Prints which site this run leaves out, and returns its name. That is empty in a main run."""
    left_out = genesis.left_out_name or ""
    if (index := genesis.left_out_index) is not None:
        place, sites = index + 1, len(genesis.members)
        print_status("[bold]leaves out[/]", f"{left_out}, site {place} of {sites}. {_OWN_FILES}")
    return left_out


def _unfinished(home: Home, command: Sequence[str]) -> int:
    print_status(
        "[red]unfinished[/]",
        f"{shlex.join(command)} has ended, and the run of {home.path} has not. Remedy: let the script train in this "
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
