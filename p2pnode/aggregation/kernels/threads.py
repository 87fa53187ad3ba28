"""Shares the parts of a pass over vectors among threads.

These are torch's own if possible. Otherwise, as in a forked child, they end with the pass. Each computes in the
floating-point mode of the caller, so a part has the same bits in any of them.
"""

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import TypeVar

import numpy as np

from p2pnode.aggregation.kernels import openmp

Part = TypeVar("Part")

PARTS_MIN = 4
"""A pass of a round with fewer parts stays in the calling thread. A part takes some tenths of a millisecond."""

_SUBNORMAL = np.ones(1, np.uint32).view(np.float32)

_granted = 0


def grant(threads: int) -> None:
    """Give the passes of a round so many threads, whichever thread calls them. With 0, torch decides.

    torch keeps a number for each thread. A script's loop has its own, yet it reads and writes the model for the node.
    """
    global _granted
    _granted = threads


def granted() -> int:
    """The threads for the passes of a round."""
    import torch  # commands that only watch a network do without

    return _granted or torch.get_num_threads()


def share(work: Callable[[Iterator[Part]], None], parts: Sequence[Part]) -> None:
    """Run a pass of a round. `work` is called once in each thread, and draws parts until none is left."""
    if len(parts) < PARTS_MIN:
        work(iter(parts))
    else:
        share_among(granted(), work, parts)


def share_among(threads: int, work: Callable[[Iterator[Part]], None], parts: Sequence[Part]) -> None:
    """`share` among so many threads, including the caller. After a failure, none begins another part."""
    left = iter(list(parts))  # a list's iterator is safe in threads
    if min(threads, len(parts)) < 2:
        work(left)
        return
    flush, errors = _flushes(), np.geterr()

    def take() -> None:
        try:
            with np.errstate(**errors), flushing(flush):
                work(left)
        finally:
            deque(left, maxlen=0)

    if openmp.available():
        openmp.in_threads(take, threads)  # another number would rebuild the pool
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
    """Let this thread flush subnormal numbers to zero, or keep them."""
    if _flushes() == flush:
        yield
        return
    import torch  # NumPy cannot set the mode

    torch.set_flush_denormal(flush)
    try:
        yield
    finally:
        torch.set_flush_denormal(not flush)


def _flushes() -> bool:
    with np.errstate(under="ignore"):
        return not (_SUBNORMAL + _SUBNORMAL).view(np.uint32)[0]
