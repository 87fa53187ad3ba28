"""Runs a job in the OpenMP threads that torch already has, rather than in new threads.

After each operation of torch, its threads busy-wait for milliseconds. Other threads would get no core in that time, so
two new threads would take longer than one.
"""

import ctypes
import os
from collections.abc import Callable
from contextlib import suppress
from functools import cache

_Job = ctypes.CFUNCTYPE(None, ctypes.c_void_p)

_forked: list[bool] = []
os.register_at_fork(after_in_child=lambda: _forked.append(True))


@cache
def _entries() -> tuple[Callable[..., None], ...]:
    """Returns the OpenMP library's two functions that start and end a parallel region, or () if torch has not loaded
    them.
    """
    # torch is imported late, so that commands that only watch a network need not load it.
    import torch

    with suppress(OSError, AttributeError):
        library = ctypes.CDLL(torch._C.__file__)
        start = ctypes.CFUNCTYPE(None, _Job, ctypes.c_void_p, ctypes.c_uint)(("GOMP_parallel_start", library))
        return start, ctypes.CFUNCTYPE(None)(("GOMP_parallel_end", library))
    return ()


def available() -> bool:
    """Returns whether jobs can run in torch's OpenMP threads.

    They cannot if torch has not loaded a suitable OpenMP library, or in a forked child process, which lacks the
    threads.
    """
    return not _forked and bool(_entries())


def in_threads(job: Callable[[], None], threads: int) -> None:
    """Calls `job` once in each of up to `threads` OpenMP threads, including the calling one, and waits for all calls.

    If a call raises an exception, this function raises it too.
    """
    failures: list[BaseException] = []

    def guarded(_: object) -> None:
        try:
            job()
        # ctypes would only print an exception that leaves a callback, so it is kept for the caller.
        except BaseException as error:
            failures.append(error)

    start, end = _entries()
    callback = _Job(guarded)
    try:
        start(callback, None, threads)
        # This thread calls the job directly, because a callback would swallow Ctrl-C.
        job()
    finally:
        end()
    if failures:
        raise failures[0]
