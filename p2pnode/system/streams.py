"""Decouples standard output and standard error from their readers, because a terminal or a pipe can stall or end.

The raw file under each stream hands its bytes to an `Outlet`. A queue for `logging` alone would miss the prints,
warnings and progress bars of the user's code. What compiled code writes to the descriptors is not covered.
"""

import atexit
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from io import FileIO
from threading import Event

from p2pnode.system.outlet import DRAIN_S, Outlet, has_reader, in_event_loop, send

_PIECE_BYTES = 2**12
"""One queued write has at most this many bytes, which bounds the memory of a backlog."""

_IN_ORDER_S = 0.1
"""A thread waits this many seconds for a reader that has kept up so far.

Its output then stays in order with that of other processes, and a crash loses none of it.
"""

_outlets: dict[int, Outlet] = {}  # by descriptor
_users = 0
_keeps_results = _is_hurried = False
_result_written: Event | None = None


def decouple(*, keeps_results: bool) -> None:
    """Decouples both streams until the process ends. It skips one that leads to a file.

    Args:
        keeps_results: whether standard output carries the user's own results. None of them is then dropped for a slow
            reader: a writer waits once the backlog is full, and the end of the process waits for the rest.
    """
    global _users, _keeps_results
    _users, _keeps_results = _users + 1, keeps_results
    for stream in (sys.stderr, sys.__stderr__, sys.stdout, sys.__stdout__):
        buffer = getattr(stream, "buffer", None)
        raw = getattr(buffer, "raw", buffer)
        if isinstance(raw, FileIO) and not raw.closed and (fd := raw.fileno()) in (1, 2) and has_reader(fd):
            if fd not in _outlets:  # Streams with one reader share an outlet, which keeps their common order.
                shared = [outlet for other, outlet in _outlets.items() if os.path.sameopenfile(other, fd)]
                _outlets[fd] = shared[0] if shared else Outlet(_report_dropped)
            vars(raw)["write"] = partial(_write, fd)


@contextmanager
def decoupled(*, keeps_results: bool) -> Iterator[None]:
    """As `decouple`. After the block, a result waits for a reader that has caught up, as in any program."""
    global _users, _keeps_results
    decouple(keeps_results=keeps_results)
    try:
        yield
    finally:
        _users -= 1
        if not _users and drain(DRAIN_S):
            _keeps_results = True


def hurry() -> None:
    """Lets nothing wait for a stalled reader any more, because the process was told to end."""
    global _is_hurried
    _is_hurried = True


def dropped_lines() -> int:
    """Returns the number of lines of both streams that this process has dropped."""
    return sum(outlet.dropped for outlet in {*_outlets.values()})


def stalled_s() -> float:
    """Returns the seconds for which a reader of either stream has taken nothing of what waits for it."""
    return max((outlet.stalled_s for outlet in _outlets.values()), default=0.0)


def drain(seconds: float) -> bool:
    """Waits at most so many seconds for the reader of each stream, and returns whether they have taken everything."""
    return False not in {outlet.drain(seconds) for outlet in _outlets.values()}


def _write(fd: int, data: bytes | memoryview) -> int:
    global _result_written
    data, outlet, is_result = bytes(data), _outlets[fd], fd == 1 and _keeps_results and not _is_hurried
    if sys.is_finalizing():  # Daemon threads no longer run.
        with suppress(OSError):
            send(fd, data if is_result else b"")
        return len(data)
    kept_up = outlet.written.is_set()
    for start in range(0, len(data), _PIECE_BYTES):
        piece = data[start : start + _PIECE_BYTES]
        outlet.put(partial(send, fd, piece), piece.count(b"\n"), lossless=is_result)
    if is_result:
        _result_written = outlet.written
    if is_result and not _users:
        outlet.written.wait()
    elif kept_up and not in_event_loop():
        outlet.written.wait(_IN_ORDER_S)
    return len(data)


def _report_dropped(lines: int) -> None:
    print(f"p2pnode: {lines} lines of output were dropped, because nothing read them", file=sys.stderr, flush=True)


@atexit.register
def _finish() -> None:
    """Writes what is left. The results come first, so that a reader that returns for them also gets the last error."""
    global _users
    _users = 0
    for stream in (sys.stdout, sys.stderr) if _outlets else ():
        with suppress(AttributeError, OSError, ValueError):
            stream.flush()
    if _result_written is not None and not _is_hurried:
        _result_written.wait()
    drain(DRAIN_S)


def _after_fork() -> None:
    """A forked process needs its own threads. It may end without `atexit`, so it waits for each result."""
    global _users, _result_written
    _users, _result_written = 0, None
    _outlets.update({fd: Outlet(_report_dropped) for fd in _outlets})


os.register_at_fork(after_in_child=_after_fork)
