"""Reuses the memory of vectors that travel.

The system zeroes new memory page by page while a vector is read, and reclaims it the same way. On a fast link this
takes a third of the time, and delays messages by milliseconds. All vectors of a network have one length, so freed
memory fits the next one.
"""

import weakref
from collections import defaultdict

import numpy as np
from numpy.typing import NDArray

RECYCLED_BYTES_MIN = 256 * 1024
"""The allocator reuses shorter arrays itself."""


class BufferPool:
    """Never holds more memory than was in use at one time."""

    def __init__(self) -> None:
        self._free: defaultdict[int, list[NDArray[np.uint8]]] = defaultdict(list)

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
        weakref.finalize(lease, free.append, block).atexit = False
        return np.asarray(lease)

    def clear(self) -> None:
        """Give the memory back to the system: now, or when its present use ends."""
        self._free = defaultdict(list)


BUFFERS = BufferPool()


class _Lease:
    """The base object of an array and all its views."""

    def __init__(self, block: NDArray[np.uint8]) -> None:
        self.__array_interface__ = block.__array_interface__
