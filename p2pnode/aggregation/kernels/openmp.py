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

_parallel: list[Callable[..., None]] = []
"""GOMP_parallel, if torch has loaded it. A forked child forgets it: it would wait for threads that it does not have."""

with suppress(OSError, AttributeError):
    _Parallel = ctypes.CFUNCTYPE(None, _Job, ctypes.c_void_p, ctypes.c_uint, ctypes.c_uint)
    _parallel.append(_Parallel(("GOMP_parallel", ctypes.CDLL(torch._C.__file__))))
os.register_at_fork(after_in_child=_parallel.clear)


def available() -> bool:
    return bool(_parallel)


def in_threads(job: Callable[[], None], threads: int) -> None:
    """Call a job in up to so many threads, among them this one. Raises what one of the calls raised."""
    failures: list[BaseException] = []

    def guarded(_: object) -> None:
        try:
            job()
        except BaseException as error:  # ctypes would only print it
            failures.append(error)

    _parallel[0](_Job(guarded), None, threads, 0)
    if failures:
        raise failures[0]
