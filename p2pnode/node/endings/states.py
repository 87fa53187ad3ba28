"""Defines the record of a run: its state, the cause of a failure, and the end of the user's script."""

import signal
from contextlib import suppress

from p2pnode.config.settings import Settings
from p2pnode.errors import with_remedy
from p2pnode.findings import Finding
from p2pnode.outputs.status import RunStateJson, ScriptStateJson

BY_SIGNAL = 128
"""By convention, a process that a signal has ended has this exit code plus the signal's number."""

STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP)

DIED = Finding(
    "run.died",
    "note",
    "its process has died without a word, as in a power cut, by `kill -9`, or for lack of memory or disk space",
    "start it again, and it resumes",
)


def is_stop(exit_code: object) -> bool:
    """Returns whether a process with this exit code was asked to end. Any other signal is a failure."""
    return exit_code in [BY_SIGNAL + number for number in STOP_SIGNALS]


class ScriptRecord(Settings):
    """The last start of the user's script by `p2pnode run`.

    Args:
        exit_code: as a shell gives it, or None before the end.
        has_joined: whether the script has started its node.
    """

    command: str
    state: ScriptStateJson
    exit_code: int | None = None
    has_joined: bool = False

    @property
    def description(self) -> str:
        """Returns how the script has ended, with a remedy if one is known."""
        if self.exit_code is None:
            return f"{self.command} {'runs' if self.state == 'running' else 'has died without a word'}"
        if self.state != "failed":
            return f"{self.command} {'has ended well' if self.state == 'finished' else 'was stopped before its end'}"
        text = f"{self.command} has ended with the exit code {self.exit_code}"
        if self.exit_code == BY_SIGNAL + signal.SIGKILL:
            text += ", which stands for SIGKILL. The kernel sends that when memory runs out"
            return with_remedy(text, "unless somebody has killed the script, give it more memory or smaller batches")
        with suppress(ValueError):
            text += f", which stands for {signal.Signals(self.exit_code - BY_SIGNAL).name}"
        return text


class RunRecord(Settings):
    """The state of one run of a home.

    Args:
        since: the time at which the run entered this state, in seconds since 1970, or None if it is unknown.
        cause: why the run has failed, with the remedy.
        refusal: why the node's last start was refused. A refusal leaves the state as it was.
        result_steps: the number of steps that the network had when the node saved its result, or None without one.
        process: the id of the process that runs the node.
        script: how the user's script has ended, or None unless `p2pnode run` has started it.
        script_due: whether that script has trained, and has not yet ended well after the training.
    """

    state: RunStateJson = "stopped"
    since: float | None = None
    cause: str | None = None
    refusal: str | None = None
    result_steps: int | None = None
    process: int | None = None
    script: ScriptRecord | None = None
    script_due: bool = False

    @property
    def has_result(self) -> bool:
        """Returns whether the node has reached the end of its training. The result may still be a failure."""
        return self.result_steps is not None

    @property
    def is_complete(self) -> bool:
        """Returns whether the user's code has nothing left to do in this run."""
        return self.has_result and not self.script_due

    @property
    def failure(self) -> str | None:
        """Returns the cause of the run's failure, or else that of a script that still owes its results."""
        script = self.script if self.has_result and self.script_due else None
        return self.cause or (script.description if script is not None and script.state == "failed" else None)

    @property
    def error(self) -> Finding | None:
        """Returns the error that has ended the run, if it has failed or died."""
        if self.cause is not None:
            return Finding.of("run.failed", "note", self.cause)
        return DIED if self.state == "died" else None

    @property
    def last_error(self) -> Finding | None:
        """Returns the error that has refused the node's last start, or else `error`."""
        return self.error if self.refusal is None else Finding.of("run.refused", "note", self.refusal)
