"""Hands output to a thread, so that a reader that stalls or ends cannot stop the writer."""

import asyncio
import os
import select
import stat
import time
from collections.abc import Callable
from contextlib import suppress
from logging.handlers import QueueListener
from queue import SimpleQueue
from threading import Event
from typing import Any

BACKLOG_MAX = 2**13
"""An outlet keeps this many writes for a reader that stalls, and drops further ones."""

DRAIN_S = 2.0
"""At its end, a node waits this many seconds for a reader to take the rest."""


class Outlet(QueueListener):
    """Performs writes in their order, in a daemon thread that `enqueue_sentinel` ends. Any thread may use it.

    Args:
        caught_up: is called with the number of newly dropped lines, once the reader has taken all the others.

    Attributes:
        dropped: the number of lines that found no room, or whose write failed.
        written: is set once the latest write is done.
    """

    def __init__(self, caught_up: Callable[[int], object] = lambda _: None, backlog_max: int = BACKLOG_MAX) -> None:
        self._backlog = SimpleQueue[Any]()  # Unlike a `Queue`, it lets a signal handler print.
        super().__init__(self._backlog)
        self._caught_up, self._backlog_max = caught_up, backlog_max
        self.dropped = self._reported = 0
        self._writing_since: float | None = None
        self.written = Event()
        self.written.set()
        self.start()

    @property
    def is_full(self) -> bool:
        return self._backlog.qsize() >= self._backlog_max

    @property
    def stalled_s(self) -> float:
        """The seconds for which the present write has waited."""
        since = self._writing_since
        return 0.0 if since is None else time.monotonic() - since

    def put(self, write: Callable[[], object], lines: int = 1, *, lossless: bool = False) -> None:
        """Queues a call that writes so many lines. If the backlog is full, a lossless write waits until it is done."""
        if (is_full := self.is_full) and not lossless:
            self.dropped += lines
            return
        self.written = done = Event()
        self._backlog.put((write, lines, done))
        if is_full:
            done.wait()

    def drain(self, seconds: float = DRAIN_S) -> bool:
        """Waits until the reader has taken everything, and returns whether it has. A present stall counts too."""
        return self.written.wait(max(0.0, seconds - self.stalled_s))

    def handle(self, record: Any) -> None:  # noqa: ANN401  The library's listener passes on whatever was queued.
        write, lines, done = record
        self._writing_since = time.monotonic()
        try:
            write()
        except Exception:  # The reader has ended, or a handler of the user has failed.
            self.dropped += lines
        else:
            if self._backlog.empty() and (lost := self.dropped - self._reported):
                self._reported += lost
                with suppress(OSError, ValueError):
                    self._caught_up(lost)
        self._writing_since = None
        done.set()


def in_event_loop() -> bool:
    """Returns whether an event loop runs in the calling thread."""
    with suppress(RuntimeError):
        asyncio.get_running_loop()
        return True
    return False


def has_reader(fd: int) -> bool:
    """Returns whether a descriptor is a terminal, pipe or socket, whose writes wait for another process."""
    mode = os.fstat(fd).st_mode
    return stat.S_ISFIFO(mode) or stat.S_ISSOCK(mode) or os.isatty(fd)


def send(fd: int, data: bytes) -> None:
    """Writes all bytes to a descriptor, however long its reader takes."""
    while data:
        try:
            data = data[os.write(fd, data) :]
        except BlockingIOError:  # Another process has made the shared descriptor non-blocking.
            select.select([], [fd], [])
