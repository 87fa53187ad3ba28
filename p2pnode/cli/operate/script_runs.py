"""The form `p2pnode run HOME -- python SCRIPT`, which starts a script once for each run that the home has to do."""

import os
import shlex
import signal
import subprocess
import threading
from collections.abc import Sequence
from contextlib import ExitStack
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
from p2pnode.storage.homes.run_sets import RunSequence
from p2pnode.system import forced_exit, interrupts

_KILL_AFTER_S = forced_exit.GRACE_S + forced_exit.HUNG_S
"""A node ends its process sooner after SIGTERM. But a script may ignore the signal before or after its training."""

_OWN_FILES = f"Files that the script saves while it trains are of this model; {environment.LEFT_OUT} tells it so"


class _Script:
    """Runs the user's command, and passes signals on to it.

    Attributes:
        stopped: whether a signal has come, so that no further run may begin.
    """

    def __init__(self, command: Sequence[str], home: Home) -> None:
        self._command, self._home = command, home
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
        variables = {environment.HOME: str(self._home.path.absolute()), environment.LEFT_OUT: left_out}
        try:
            self._process = subprocess.Popen(self._command, env=os.environ | variables)
        except OSError as error:
            raise ConfigError(
                f"{shlex.join(self._command)}: {error.strerror}",
                remedy="end the command with `-- python SCRIPT`",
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
    """Checks that `run` has no option beside a script, which runs its own node.

    Raises:
        ConfigError: if it has one.
    """
    given = given_of(context)
    for option in context.command.params:
        if option.param_type_name == "option" and option.name in given:
            raise ConfigError(
                f"{option.opts[0]}: a script starts its node itself",
                remedy=f"leave the option out. The script takes a key's passphrase from {passphrase.VARIABLE}",
                code="option.not-applicable",
            )


def run_script(home: Home, command: Sequence[str]) -> int:
    """Runs the script for the home's present run, and then for each further run of its set. Returns the exit code.

    Raises:
        ConfigError: if the home is invalid or in use, or the script cannot start, or ends without finishing its run.
    """
    config, script, worst = NodeConfig.load(home.config), _Script(command, home), EXIT_GOOD
    with ExitStack() as handlers:
        for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
            if signal.getsignal(number) != signal.SIG_IGN:
                handlers.callback(signal.signal, number, signal.signal(number, script.stop))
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
        if left_out:
            print_status("[bold]ended[/]", f"all runs. `p2pnode export {home.path} FILE` writes their models")
    return worst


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
