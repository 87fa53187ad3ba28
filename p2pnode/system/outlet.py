"""Hands output to a thread, so that a reader that stalls or ends cannot stop the writer."""

import asyncio
import os
import select
import stat
import threading
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import NamedTuple

BACKLOG_BYTES_MAX = 4 * 2**20
"""An outlet keeps this much output for a reader that stalls. Beyond that, it drops the oldest."""

DRAIN_S = 2.0
"""At its end, a node waits this many seconds for a reader to take the rest."""

_ENTRY_BYTES = 256
"""Each entry of the backlog takes about this much memory beside its data."""

_IN_ORDER_S = 0.1
"""A thread waits this many seconds for a reader that has kept up so far.

Its output then stays in order with that of other streams and processes, and a crash loses none of it.
"""


class _Entry(NamedTuple):
    write: Callable[[], object]
    nbytes: int
    lines: int


class Outlet:
    """Performs writes in their order, in a daemon thread. Any thread may use it.

    An event loop never waits for it, unless it is lossless and full.

    Args:
        caught_up: is called with the number of newly dropped lines, once the reader has taken all the others.
        stays: whether the thread stays when there is nothing to write. That suits frequent writes.

    Attributes:
        dropped: the number of lines that found no room, or whose write failed.
        lossless: whether every writer waits for room, so that a slow reader loses nothing.
    """

    def __init__(self, caught_up: Callable[[int], object] = lambda _: None, *, stays: bool = False) -> None:
        self.lossless, self._caught_up, self._stays = False, caught_up, stays
        self.reset()

    def reset(self) -> None:
        """Forgets the backlog and the thread. A forked process must do so, because both are its parent's."""
        self.dropped = self._reported = self._nbytes = self._queued = 0
        self._backlog = deque[_Entry]()
        self._changed = threading.Condition()
        self._writing_since: float | None = None
        self._thread: threading.Thread | None = None

    @property
    def is_idle(self) -> bool:
        """Whether the reader has taken everything."""
        return not self._backlog and self._writing_since is None

    @property
    def stalled_s(self) -> float:
        """The seconds for which the present write has waited."""
        since = self._writing_since
        return 0.0 if since is None else time.monotonic() - since

    def send(self, fd: int, data: bytes, after: "Outlet | None" = None) -> None:
        """Queues bytes for a file descriptor, which must stay open. They follow all that `after` has queued so far."""
        earlier = 0 if after is None else after._queued

        def write() -> None:
            if after is not None:
                after._await(earlier)
            _write_all(fd, data)

        self.put(write, len(data), data.count(b"\n"))

    def put(self, write: Callable[[], object], nbytes: int, lines: int = 1) -> None:
        """Queues a call that writes so many bytes and lines."""
        may_wait = not in_event_loop() and threading.current_thread() is not self._thread
        with self._changed:
            kept_up = self.is_idle
            if self.lossless:
                self._changed.wait_for(lambda: self._nbytes <= BACKLOG_BYTES_MAX // 2)
            else:
                while self._backlog and self._nbytes + nbytes > BACKLOG_BYTES_MAX:
                    self.dropped += self._take().lines
            self._backlog.append(_Entry(write, nbytes + _ENTRY_BYTES, lines))
            self._nbytes += nbytes + _ENTRY_BYTES
            self._queued += 1
            self.start()
            self._changed.notify_all()
            if kept_up and may_wait:
                self._changed.wait_for(lambda: self.is_idle, _IN_ORDER_S)

    def start(self) -> None:
        """Starts the thread ahead of the first write, which may come when Python exits and starts no more threads."""
        if self._thread is None:
            self._thread = threading.Thread(target=self._run, name="output", daemon=True)
            self._thread.start()

    def drain(self, seconds: float | None = DRAIN_S) -> bool:
        """Waits until the reader has taken everything, and returns whether it has. None waits without a limit.

        The time for which the reader has stalled already counts towards the limit.
        """
        with self._changed:
            return self._changed.wait_for(lambda: self.is_idle, seconds and max(0.0, seconds - self.stalled_s))

    def _await(self, count: int) -> None:
        """Waits until so many of all queued writes are done or dropped."""
        with self._changed:
            self._changed.wait_for(lambda: self._queued - len(self._backlog) - bool(self._writing_since) >= count)

    def _take(self) -> _Entry:
        entry = self._backlog.popleft()
        self._nbytes -= entry.nbytes
        return entry

    def _run(self) -> None:
        while True:
            with self._changed:
                self._writing_since = None
                self._changed.notify_all()
                if not self._changed.wait_for(lambda: self._backlog, None if self._stays else 0):
                    self._thread = None
                    return
                self._writing_since = time.monotonic()
                entry = self._take()
            try:
                entry.write()
            except Exception:  # The reader has ended, or a handler of the user has failed.
                with self._changed:
                    self.dropped += entry.lines
                continue
            if not self._backlog and (lines := self.dropped - self._reported):
                self._reported += lines
                with suppress(OSError, ValueError):
                    self._caught_up(lines)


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


def _write_all(fd: int, data: bytes) -> None:
    rest = memoryview(data)
    while rest:
        try:
            rest = rest[os.write(fd, rest) :]
        except BlockingIOError:  # Another process has made the shared descriptor non-blocking.
            select.select([], [fd], [])
