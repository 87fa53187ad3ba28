"""Arrays in files without a name, for bytes that only pass through, such as a state on its way to or from a peer."""

import mmap
import os
import shutil
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryFile
from typing import Any
from weakref import WeakValueDictionary

import numpy as np
from numpy.typing import NDArray

PIECE_BYTES = 2**22
"""Bytes that are copied at once. Shorter arrays are not worth a file."""

RESIDENT_SHARE = 1 / 64
"""Of an array, which stays in the process's memory beside one piece. Each release walks all of its pages."""

SPARE_ARRAYS = 3
"""Room that a file leaves on its disk, in its own lengths. Peers decide when there is one, and a node halts if its next
checkpoint does not fit: the state, the residual, and the optimizer's moments."""


class _Mapping(mmap.mmap):
    touched = 0

    def __init__(self, *_: object, **__: object) -> None:
        self.address: int = np.frombuffer(self, np.uint8).ctypes.data
        _mappings[self.address] = self


_mappings: WeakValueDictionary[int, _Mapping] = WeakValueDictionary()
"""By their addresses. An array that has passed through torch does not know its owner."""


def empty(nbytes: int, folder: Path | None) -> NDArray[np.uint8]:
    """An uninitialized array, whose file ends with its last view. Report all reads and writes to `touched`.

    It is in memory if there is no folder, or its space cannot be spared and reserved: a full disk kills the process.
    """
    if folder is not None and nbytes > PIECE_BYTES and hasattr(os, "posix_fallocate"):
        with suppress(OSError), TemporaryFile(dir=folder) as file:
            if shutil.disk_usage(folder).free >= (1 + SPARE_ARRAYS) * nbytes:
                os.posix_fallocate(file.fileno(), 0, nbytes)
                return np.ndarray(nbytes, np.uint8, _Mapping(file.fileno(), nbytes))
    return np.empty(nbytes, np.uint8)


def touched(piece: memoryview | NDArray[Any]) -> None:
    """Note that a piece of an array was used. If the array has a file, its memory goes back to the system in time."""
    owner: object = piece.obj if isinstance(piece, memoryview) else piece
    while isinstance(owner, np.ndarray):
        owner = owner.base
    if isinstance(piece, np.ndarray) and hasattr(owner, "data_ptr"):
        address, alive = piece.ctypes.data, (one() for one in _mappings.valuerefs())
        owner = next((one for one in alive if one is not None and 0 <= address - one.address < len(one)), None)
    if isinstance(owner, _Mapping):
        owner.touched += piece.nbytes
        if owner.touched >= RESIDENT_SHARE * len(owner):
            owner.touched = 0
            with suppress(OSError):  # the process has locked its memory
                owner.madvise(mmap.MADV_DONTNEED)


def copy(source: NDArray[np.uint8], target: NDArray[np.uint8]) -> None:
    """Copy between arrays of one length, of which either may have a file."""
    for begin in range(0, len(target), PIECE_BYTES):
        piece = slice(begin, begin + PIECE_BYTES)
        target[piece] = source[piece]
        touched(source[piece])
        touched(target[piece])


def joined(parts: Sequence[NDArray[np.uint8]], folder: Path | None) -> NDArray[np.uint8]:
    """The parts one after another, in an `empty` array."""
    whole = rest = empty(sum(map(len, parts)), folder)
    for part in parts:
        copy(part, rest[: len(part)])
        rest = rest[len(part) :]
    return whole
