"""Records what becomes of a run in the process that runs its node, be that `p2pnode run`, `fit` or `attach`."""

import os
from contextlib import ExitStack, suppress
from typing import Self, Unpack

from p2pnode.config.site.home import Home
from p2pnode.errors import CalledBack, ConfigError, P2PNodeError
from p2pnode.extensions.user_code import describe_error
from p2pnode.monitoring.log import Log
from p2pnode.node.endings.record import Changes, read_record, write_missing_records, write_record
from p2pnode.node.endings.states import RunRecord, is_stop
from p2pnode.storage.homes.run_files import genesis_in
from p2pnode.system.forced_exit import before_forced_exit


def is_failure(error: BaseException) -> bool:
    """Returns whether a run that ends by this exception has failed. An interrupt or a signal only stops it."""
    if isinstance(error, SystemExit):
        return bool(error.code) and not is_stop(error.code)
    return isinstance(error, Exception) and not isinstance(error, CalledBack)


class Attempt:
    """One process's attempt at the run of a home's genesis. The process holds the home's lock around this context.

    The run is running inside the context. Afterwards it is stopped, unless the node has saved a result, or an error has
    come. A run that has its result keeps its state, whatever happens to a later attempt.
    """

    def __init__(self, home: Home) -> None:
        self._home, self._genesis = home, genesis_in(home.genesis)
        self._before = RunRecord()
        self._has_started = self._has_ended = False
        self._held = ExitStack()

    def __enter__(self) -> Self:
        if self._genesis is not None:  # Otherwise the node refuses to start, and there is no run to record.
            write_missing_records(self._home)
            self._before = read_record(self._home, self._genesis)
        self._record({"state": "running", "cause": None, "process": os.getpid()}, refusal=None)
        self._held.enter_context(before_forced_exit(self.end))
        return self

    def __exit__(self, kind: object, error: BaseException | None, *_: object) -> None:
        with self._held:
            self.end(error)

    def node_starts(self) -> None:
        """Records that a node has been built. Call it for each network, since more steps reopen a finished run."""
        self._has_started = True
        running: Changes = {"state": "running", "cause": None, "process": os.getpid()}
        script = read_record(self._home, self._genesis).script
        if script is None or script.state != "running":  # Nobody will see how a script ends.
            self._record(running, script=None, script_due=False)
        else:
            self._record({**running, "script_due": True}, script=script.model_copy(update={"has_joined": True}))

    def end(self, error: BaseException | None = None) -> None:
        """Records that the attempt has ended, perhaps by an error. The first error counts, also after a stop."""
        if self._has_ended:
            return
        # If the disk refuses even this, the run counts as having died. The error must still reach the user.
        with suppress(P2PNodeError):
            if error is None or not is_failure(error):
                self._record({"state": "stopped"}, is_last=True, process=None)
                return
            self._has_ended = True
            if self._is_refusal(error):
                before = self._before
                self._record({"state": before.state, "cause": before.cause}, process=None, refusal=str(error))
            else:
                self._record({"state": "failed", "cause": _reason(error)}, is_last=True, process=None)

    def report(self, log: Log, error: BaseException, *, ends_here: bool = False) -> None:
        """Logs the error that has ended the node, and records it.

        `ends_here` says that the caller does not raise the error again, so that the log needs its traceback.
        """
        self.end(error)
        if isinstance(error, CalledBack):
            log.info("returns", reason=error.text)
        elif ends_here and not isinstance(error, P2PNodeError):
            log.error("failed", reason=_reason(error), exc_info=error)
        elif self._is_refusal(error):
            log.error("refused", reason=str(error))
        elif ends_here and not self._has_started:
            log.error("halted", reason=_reason(error))
        else:
            log.error("failed", reason=_reason(error))

    def _is_refusal(self, error: BaseException) -> bool:
        return isinstance(error, ConfigError) and not self._has_started

    def _record(self, without_result: Changes, *, is_last: bool = False, **always: Unpack[Changes]) -> None:
        if self._genesis is not None:
            has_result = read_record(self._home, self._genesis).has_result
            changes = always if has_result else without_result | always
            write_record(self._home, self._genesis, is_last=is_last, **changes)


def _reason(error: BaseException) -> str:
    return str(error) if isinstance(error, P2PNodeError) else describe_error(error)
