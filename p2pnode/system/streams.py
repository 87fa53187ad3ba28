"""Decouples standard output and standard error from their readers while a node runs.

A terminal can be paused, and the reader of a pipe can stall or end. So the raw file at the bottom of each stream gets a
`write` that hands its bytes to an `Outlet`. The streams stay the same objects. That covers all that Python writes, also
through a reference that was taken earlier: prints, warnings, tracebacks, logging handlers and progress bars. It does
not cover what compiled code writes to the descriptors. A stream that leads to a file is left alone. Two streams
with the same reader keep their common order.
"""

import atexit
import os
import select
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from io import FileIO

from p2pnode.system.outlet import DRAIN_S, Outlet, has_reader

_decoupled: dict[FileIO, Outlet] = {}
_lock = threading.RLock()
_users = 0


def decouple(*, keeps_results: bool) -> None:
    """Decouples both streams until `recouple` is called as often, or else until the process ends.

    Args:
        keeps_results: whether standard output carries the user's own results. None of them is then dropped for a slow
            reader: a writer waits once the backlog is full, and the end of the process waits for the rest.
    """
    global _users
    with _lock:
        _users += 1
        for stream in (sys.stderr, sys.__stderr__, sys.stdout, sys.__stdout__):
            buffer = getattr(stream, "buffer", None)
            raw = getattr(buffer, "raw", buffer)
            if not isinstance(raw, FileIO) or raw.closed or not has_reader(raw.fileno()):
                continue
            is_output = raw.fileno() == 1
            outlet = _decoupled[raw] = _OUTPUT if is_output else _ERROR
            outlet.lossless = keeps_results and is_output
            outlet.start()
            other = _ERROR if is_output else _OUTPUT
            vars(raw)["write"] = partial(_write, raw, outlet, other if _share_reader() else None)


def recouple() -> None:
    """Ends one `decouple`. A stream whose reader has stalled or ended stays decoupled, so the process can still end."""
    global _users
    with _lock:
        _users -= 1
        for raw, outlet in () if _users else list(_decoupled.items()):
            if outlet.drain() and not outlet.dropped and not _has_ended(raw):
                _restore(raw)


@contextmanager
def decoupled(*, keeps_results: bool) -> Iterator[None]:
    """Decouples both streams inside the block; see `decouple`."""
    decouple(keeps_results=keeps_results)
    try:
        yield
    finally:
        recouple()


def hurry() -> None:
    """Lets nothing wait for a stalled reader any more, because the process was told to end."""
    _OUTPUT.lossless = False


def dropped_lines() -> int:
    """Returns the number of lines of both streams that this process has dropped."""
    return _OUTPUT.dropped + _ERROR.dropped


def stalled_s() -> float:
    """Returns the seconds for which a reader of either stream has taken nothing of what waits for it."""
    return max(_OUTPUT.stalled_s, _ERROR.stalled_s)


def drain(seconds: float) -> None:
    """Waits at most so many seconds for the reader of each stream."""
    _OUTPUT.drain(seconds)
    _ERROR.drain(seconds)


def _share_reader() -> bool:
    with suppress(OSError):  # One of them may be closed.
        return os.path.sameopenfile(1, 2)
    return False


def _write(raw: FileIO, outlet: Outlet, after: Outlet | None, data: bytes | memoryview) -> int:
    copy = bytes(data)
    if not sys.is_finalizing():  # Daemon threads no longer run then.
        outlet.send(raw.fileno(), copy, after)
    return len(copy)


def _has_ended(raw: FileIO) -> bool:
    """Returns whether the stream's reader has gone, so that a write would fail."""
    if raw.closed:
        return False
    poll = select.poll()
    poll.register(raw, select.POLLOUT)
    return any(events & (select.POLLERR | select.POLLHUP) for _, events in poll.poll(0))


def _restore(raw: FileIO) -> None:
    del _decoupled[raw], vars(raw)["write"]


def _report_dropped(name: str, lines: int) -> None:
    print(f"p2pnode: {lines} lines of {name} were dropped, because nothing read them", file=sys.stderr, flush=True)


def _finish() -> None:
    """Writes what is left when the process ends."""
    for stream in (sys.stdout, sys.stderr) if _decoupled else ():
        with suppress(AttributeError, OSError, ValueError):
            stream.flush()
    # The results come first, so that a reader that returns for them also gets the last error.
    for raw, outlet in sorted(_decoupled.items(), key=lambda pair: not pair[1].lossless):
        if outlet.drain(None if outlet.lossless else DRAIN_S) and outlet.lossless and not outlet.dropped:
            _restore(raw)


def _after_fork() -> None:
    """A forked process may end without `atexit`. So it writes results itself, and has its own thread for the rest."""
    global _lock
    _lock = threading.RLock()
    for raw, outlet in list(_decoupled.items()):
        if outlet.lossless:
            _restore(raw)
    _OUTPUT.reset()
    _ERROR.reset()


_OUTPUT = Outlet(partial(_report_dropped, "standard output"), stays=True)
_ERROR = Outlet(partial(_report_dropped, "standard error"), stays=True)

atexit.register(_finish)
os.register_at_fork(after_in_child=_after_fork)
