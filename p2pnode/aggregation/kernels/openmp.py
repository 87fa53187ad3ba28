"""Runs kernels in the OpenMP threads of torch.

After each operation of torch, these spin for milliseconds. Other threads would get no core from them, so that two took
longer than one.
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
    """Start and end of a parallel region, if torch has loaded them."""
    import torch  # commands that only watch a network do without

    with suppress(OSError, AttributeError):
        library = ctypes.CDLL(torch._C.__file__)
        start = ctypes.CFUNCTYPE(None, _Job, ctypes.c_void_p, ctypes.c_uint)(("GOMP_parallel_start", library))
        return start, ctypes.CFUNCTYPE(None)(("GOMP_parallel_end", library))
    return ()


def available() -> bool:
    """A forked child lacks the threads."""
    return not _forked and bool(_entries())


def in_threads(job: Callable[[], None], threads: int) -> None:
    """Call a job in up to so many threads, among them this one. Raises what one of the calls raised."""
    failures: list[BaseException] = []

    def guarded(_: object) -> None:
        try:
            job()
        except BaseException as error:  # ctypes would only print it
            failures.append(error)

    start, end = _entries()
    callback = _Job(guarded)
    try:
        start(callback, None, threads)
        job()  # in no callback, which would swallow Ctrl-C
    finally:
        end()
    if failures:
        raise failures[0]
