"""Ends a process that does not end by itself in time. For the node's files that is a crash, which they survive."""

import multiprocessing
import os
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import NoReturn, Protocol

from p2pnode.errors import EXIT_FAILED
from p2pnode.system import streams

GRACE_S = 50.0
"""A node ends at the latest this many seconds after SIGTERM. The shipped deployments kill it after 60."""

HUNG_S = 5.0
"""After SIGTERM, a node waits this many seconds for work that hangs, or whose end would save nothing."""

LINGER_S = 20.0
"""After its last run, `p2pnode run` waits this many seconds for the threads and exit handlers of the user's code."""

_BUSY_CPU_S = 0.5
"""A process that uses this much processor time within `HUNG_S` seconds still works, and so does not hang."""

_LOOK_EVERY_S = 0.25

_LAST_WORDS_S = 0.5

_told_to_end = threading.Event()

_last_duties: list[Callable[[], object]] = []


class Stoppable(Protocol):
    """A node, as a `StopDeadline` sees it from its own thread."""

    def hangs(self) -> bool: ...

    def log_forced_stop(self) -> None: ...


class StopDeadline:
    """Ends the process if a stop takes `GRACE_S` seconds, or if the node's work hangs idly for `HUNG_S` seconds.

    Args:
        code: the exit code of a process that is ended in this way.
        unwinds: returns whether the user's own code handles the stop. It then gets the whole grace.

    Attributes:
        node: the running node; None while one starts, which has nothing to save.
    """

    def __init__(self, code: int, unwinds: Callable[[], bool] = bool) -> None:
        self.node: Stoppable | None = None
        self._code, self._unwinds = code, unwinds
        self._started, self._met = False, threading.Event()

    def start(self) -> None:
        """Starts the clock, unless it runs already. A signal handler may call this."""
        if not self._started:
            self._started = True
            _told_to_end.set()
            streams.hurry()
            threading.Thread(target=self._watch, args=(time.monotonic(),), name="stop deadline", daemon=True).start()

    def cancel(self) -> None:
        """Records that the node has stopped."""
        self._met.set()

    def _watch(self, began: float) -> None:
        busy_at, used = 0.0, time.process_time()
        while not self._met.wait(_LOOK_EVERY_S):
            seconds, node = time.monotonic() - began, self.node
            if time.process_time() - used >= _BUSY_CPU_S:
                busy_at, used = seconds, time.process_time()
            is_in_vain = seconds >= HUNG_S if node is None else seconds - busy_at >= HUNG_S and node.hangs()
            if seconds >= GRACE_S or (is_in_vain and not self._unwinds()):
                last_words = partial(_say, "stopped during its start") if node is None else node.log_forced_stop
                _exit_now(self._code, last_words)


@contextmanager
def before_forced_exit(duty: Callable[[], object]) -> Iterator[None]:
    """Gives `duty` a moment in another thread if a deadline ends the process inside this context."""
    _last_duties.append(duty)
    try:
        yield
    finally:
        _last_duties.remove(duty)


@contextmanager
def bounded_exit() -> Iterator[None]:
    """Surrounds a whole command. Python's exit after it may take `LINGER_S` seconds, or `HUNG_S` after a SIGTERM.

    The process keeps the exit code of the command.
    """
    code, exiting = EXIT_FAILED, threading.Event()

    def watch() -> None:
        exiting.wait()
        time.sleep(HUNG_S if _told_to_end.is_set() else LINGER_S)
        _exit_now(code, partial(_say, "ends without waiting for a thread or an exit handler of the task"))

    try:
        yield
    except SystemExit as end:
        code = end.code if isinstance(end.code, int) else int(end.code is not None)
        raise
    finally:
        threading.Thread(target=watch, name="exit deadline", daemon=True).start()
        # `atexit` would come only after the wait for the threads.
        threading._register_atexit(exiting.set)  # type: ignore[attr-defined]


def _exit_now(code: int, last_words: Callable[[], object]) -> NoReturn:
    """Ends the process and its workers. The last words get a moment in a thread, because they may hang as well."""

    def speak() -> None:
        last_words()
        sys.stdout.flush()
        streams.drain(_LAST_WORDS_S)

    try:
        threads = [threading.Thread(target=work, daemon=True) for work in (speak, *_last_duties)]
        with suppress(RuntimeError):  # Python may start no thread while it exits.
            for thread in threads:
                thread.start()
            for thread in threads:
                thread.join(2 * _LAST_WORDS_S)
        for worker in multiprocessing.active_children():
            worker.kill()
    finally:
        os._exit(code)


def _say(text: str) -> None:
    print(f"p2pnode: {text}", file=sys.stderr, flush=True)
