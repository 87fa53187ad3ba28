"""Reuses the memory of vectors that travel.

The system zeroes new memory page by page while a vector is read, and reclaims it the same way. On a fast link this
takes a third of the time, and delays messages by milliseconds. All vectors of a network have one length, so freed
memory fits the next one.
"""

import weakref
from collections import defaultdict, deque

import numpy as np
from numpy.typing import NDArray

RECYCLED_BYTES_MIN = 256 * 1024
"""The allocator reuses shorter arrays itself."""


class BufferPool:
    """Never holds more memory than was in use at one time."""

    def __init__(self) -> None:
        self._free: defaultdict[int, deque[NDArray[np.uint8]]] = defaultdict(deque)

    def take(self, nbytes: int) -> NDArray[np.uint8]:
        """An uninitialized array. Its memory returns to the pool with the last reference to it or to a view of it."""
        if nbytes < RECYCLED_BYTES_MIN:
            return np.empty(nbytes, np.uint8)
        free = self._free[nbytes]
        try:
            block = free.pop()  # another thread may take the last one
        except IndexError:
            block = np.empty(nbytes, np.uint8)
        lease = _Lease(block)
        weakref.finalize(lease, _give_back, block, weakref.ref(free)).atexit = False
        return np.asarray(lease)

    def clear(self) -> None:
        """Give the memory back to the system: now, or when its present use ends."""
        self._free = defaultdict(deque)


BUFFERS = BufferPool()


def _give_back(block: NDArray[np.uint8], pool: weakref.ref[deque[NDArray[np.uint8]]]) -> None:
    """The reference is weak, or one array in use would keep all free ones after `clear`."""
    if (free := pool()) is not None:
        free.append(block)


class _Lease:
    """The base object of an array and all its views."""

    def __init__(self, block: NDArray[np.uint8]) -> None:
        self.__array_interface__ = block.__array_interface__
