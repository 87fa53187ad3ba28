"""Runs a pass over long vectors in several threads, which each take parts of the vectors until none is left.

The threads are torch's own OpenMP threads if possible. Otherwise, as in a forked child process, new threads start and
end with the pass. Each thread computes in the floating-point mode of the caller, so a part has the same bits in any of
them.
"""

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import numpy as np

from p2pnode.aggregation.kernels import openmp

PARTS_MIN = 4
"""The fewest parts of a pass over vectors for which `share` uses several threads.

A part takes only some tenths of a millisecond, so a pass with fewer parts stays in the calling thread.
"""

_SUBNORMAL = np.ones(1, np.uint32).view(np.float32)

_granted = 0


def grant(threads: int) -> None:
    """Sets, for the whole process, how many threads a round's passes over vectors use. With 0, torch's number of
    threads applies.

    torch keeps a separate number for each calling thread. A user's training loop has its own number, yet its thread
    also reads and writes the model for the node. So the node's number is kept here.
    """
    global _granted
    _granted = threads


def granted() -> int:
    """Returns how many threads a round's passes over vectors use: the number given to `grant`, or else torch's
    number.
    """
    # torch is imported late, so that commands that only watch a network need not load it.
    import torch

    return _granted or torch.get_num_threads()


def share[Part](work: Callable[[Iterator[Part]], None], parts: Sequence[Part]) -> None:
    """Processes `parts` of a pass over vectors in parallel, in the number of threads that `granted` returns.

    `work` is called once in each thread, and takes parts from a shared iterator until none is left. With fewer than
    `PARTS_MIN` parts, the calling thread does all the work.
    """
    if len(parts) < PARTS_MIN:
        work(iter(parts))
    else:
        share_among(granted(), work, parts)


def share_among[Part](threads: int, work: Callable[[Iterator[Part]], None], parts: Sequence[Part]) -> None:
    """Processes `parts` in parallel in up to `threads` threads, including the calling one, and returns when all are
    done.

    `work` is called once in each thread, and takes parts from a shared iterator until none is left. If a call raises,
    no thread begins another part, and the error reaches the caller.
    """
    # Several threads can safely share the iterator of a list.
    left = iter(list(parts))
    if min(threads, len(parts)) < 2:
        work(left)
        return
    flush, errors = _flushes(), np.geterr()

    def take() -> None:
        try:
            with np.errstate(**errors), flushing(flush):
                work(left)
        finally:
            # Emptying the iterator keeps the other threads from beginning new parts after a failure.
            deque(left, maxlen=0)

    if openmp.available():
        # The number is not lowered to that of the parts, because OpenMP would rebuild its pool for another number.
        openmp.in_threads(take, threads)
        return
    # The calling thread works too, so helpers that start late find less left to do.
    helpers = min(threads, len(parts)) - 1
    with ThreadPoolExecutor(helpers, thread_name_prefix="aggregation") as pool:
        helping = [pool.submit(take) for _ in range(helpers)]
        take()
    for helper in helping:
        helper.result()


@contextmanager
def flushing(flush: bool) -> Iterator[None]:
    """Makes this thread flush subnormal floats to zero within a `with` block if `flush` is true, and keep them
    otherwise.

    The previous mode is restored afterwards.
    """
    if _flushes() == flush:
        yield
        return
    # NumPy cannot set this mode of the CPU, but torch can.
    import torch

    torch.set_flush_denormal(flush)
    try:
        yield
    finally:
        torch.set_flush_denormal(not flush)


def _flushes() -> bool:
    """Returns whether the CPU flushes subnormal floats to zero in this thread."""
    with np.errstate(under="ignore"):
        return not (_SUBNORMAL + _SUBNORMAL).view(np.uint32)[0]
