"""Runs kernels in the OpenMP threads of torch.

After each operation of torch, these spin for milliseconds. Other threads would get no core from them, so that two took
longer than one.
"""

import ctypes
import os
from collections.abc import Callable
from contextlib import suppress

import torch

_Job = ctypes.CFUNCTYPE(None, ctypes.c_void_p)

_entries: list[Callable[..., None]] = []
"""Start and end of a parallel region, if torch has loaded them. A forked child lacks the threads, and forgets them."""

with suppress(OSError, AttributeError):
    _library = ctypes.CDLL(torch._C.__file__)
    _entries += [
        ctypes.CFUNCTYPE(None, _Job, ctypes.c_void_p, ctypes.c_uint)(("GOMP_parallel_start", _library)),
        ctypes.CFUNCTYPE(None)(("GOMP_parallel_end", _library)),
    ]
os.register_at_fork(after_in_child=_entries.clear)


def available() -> bool:
    return bool(_entries)


def in_threads(job: Callable[[], None], threads: int) -> None:
    """Call a job in up to so many threads, among them this one. Raises what one of the calls raised."""
    failures: list[BaseException] = []

    def guarded(_: object) -> None:
        try:
            job()
        except BaseException as error:  # ctypes would only print it
            failures.append(error)

    start, end = _entries
    callback = _Job(guarded)
    try:
        start(callback, None, threads)
        job()  # in no callback, which would swallow Ctrl-C
    finally:
        end()
    if failures:
        raise failures[0]
