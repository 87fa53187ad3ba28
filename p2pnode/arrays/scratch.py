"""Arrays in files, of which only the pieces in use take the process's memory.

The system caches the rest while it has memory to spare. The files of `empty` and `zeros` have no name.
"""

import mmap
import os
import shutil
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryFile
from threading import Lock
from typing import Any, BinaryIO, TypeVar, cast
from weakref import WeakValueDictionary

import numpy as np
from numpy.typing import NDArray

Array = TypeVar("Array", bound=NDArray[Any])

PIECE_BYTES = 2**22
"""Bytes that are copied at once. Shorter arrays are not worth a file."""

RESIDENT_SHARE = 1 / 64
"""Of an array, which stays in the process's memory beside one piece. Each release walks all of its pages."""

SPARE_ARRAYS = 3
"""Room that a file leaves on its disk, in its own lengths. Peers decide when there is one, and a node halts if its next
checkpoint does not fit: the state, the residual, and the optimizer's moments."""

_IN_PLACE = ("ext4", "xfs")
"""File systems that overwrite a file where it is. Others, such as Btrfs and ZFS, need new space for every write."""


class _Mapping(mmap.mmap):
    touched = 0

    def __init__(self, *_: object, **__: object) -> None:
        self.address: int = np.frombuffer(self, np.uint8).ctypes.data
        with _lock:
            _mappings[self.address] = self
        with suppress(AttributeError, OSError):  # with small pages, the faults take longer than a pass itself
            self.madvise(mmap.MADV_HUGEPAGE)


_mappings: WeakValueDictionary[int, _Mapping] = WeakValueDictionary()
"""By their addresses. An array that has passed through torch does not know its owner."""

_lock = Lock()
"""Guards `_mappings` and their counts."""


def empty(nbytes: int, folder: Path | None) -> NDArray[np.uint8]:
    """An uninitialized array, whose file ends with its last view. Report all reads and writes to `touched`.

    It is in memory if there is no folder, or its space cannot be spared and reserved: a full disk kills the process.
    """
    if folder is not None and nbytes > PIECE_BYTES and hasattr(os, "posix_fallocate"):
        with suppress(OSError):
            return _reserved(nbytes, folder, SPARE_ARRAYS * nbytes)
    return np.empty(nbytes, np.uint8)


def zeros(nbytes: int, folder: Path, spare_bytes: int) -> NDArray[np.uint8]:
    """An array in a file, which may be overwritten again and again. Report all reads and writes to `touched`.

    Raises:
        OSError: if the file would not leave `spare_bytes` free, or a full disk could fail a write to it.
    """
    if not overwrites_in_place(folder):
        raise OSError("its file system is neither ext4 nor XFS")
    return _reserved(nbytes, folder, spare_bytes)


def overwrites_in_place(folder: Path) -> bool:
    """Whether reserved space in this folder suffices for any number of writes. Only Linux tells."""
    try:
        device, mounts = folder.stat().st_dev, Path("/proc/self/mountinfo").read_bytes().decode(errors="replace")
    except OSError:
        return False
    rows = (line.split(" ") for line in mounts.split("\n") if line)
    kinds = {row[2]: row[row.index("-") + 1] for row in rows}
    return kinds.get(f"{os.major(device)}:{os.minor(device)}") in _IN_PLACE


def _reserved(nbytes: int, folder: Path, spare_bytes: int) -> NDArray[np.uint8]:
    if shutil.disk_usage(folder).free < nbytes + spare_bytes:
        raise OSError(f"its disk has less than {(nbytes + spare_bytes) / 2**20:.0f} MiB free")
    with TemporaryFile(dir=folder) as file:
        os.posix_fallocate(file.fileno(), 0, nbytes)
        return np.ndarray(nbytes, np.uint8, _Mapping(file.fileno(), nbytes))


def mapped(file: BinaryIO, offset: int, nbytes: int) -> NDArray[np.uint8]:
    """Bytes of a file that nobody overwrites or shortens, read-only. Report all reads to `touched`.

    Raises:
        ValueError: if the file ends before them.
    """
    skipped = offset % mmap.ALLOCATIONGRANULARITY
    mapping = _Mapping(file.fileno(), skipped + nbytes, access=mmap.ACCESS_READ, offset=offset - skipped)
    return np.ndarray(nbytes, np.uint8, mapping, skipped)


def has_file(array: NDArray[Any]) -> bool:
    """Whether an array of this module, or NumPy's view of one, is in a file."""
    return isinstance(_owner(array), _Mapping)


def _owner(piece: memoryview | NDArray[Any]) -> object:
    owner: object = piece.obj if isinstance(piece, memoryview) else piece
    while isinstance(owner, np.ndarray):
        owner = owner.base
    return owner


def touched(piece: memoryview | NDArray[Any]) -> None:
    """Note that a piece of an array was used. If the array has a file, its memory goes back to the system in time.

    Any thread may call it, also while others use the array.
    """
    owner = _owner(piece)
    if isinstance(piece, np.ndarray) and hasattr(owner, "data_ptr"):
        with _lock:
            address, alive = piece.ctypes.data, [one() for one in _mappings.valuerefs()]
        owner = next((one for one in alive if one is not None and 0 <= address - one.address < len(one)), None)
    if isinstance(owner, _Mapping):
        with _lock:
            owner.touched += piece.nbytes
            if due := owner.touched >= RESIDENT_SHARE * len(owner):
                owner.touched = 0
        if due:
            with suppress(OSError):  # the process has locked its memory
                owner.madvise(mmap.MADV_DONTNEED)


def pieces(array: Array) -> Iterator[Array]:
    """The consecutive pieces of a flat array. Each counts as `touched` when the next one is taken."""
    length = PIECE_BYTES // array.itemsize
    for begin in range(0, len(array), length):
        yield (piece := cast(Array, array[begin : begin + length]))
        touched(piece)


def copy(source: Array, target: Array) -> None:
    """Copy between flat arrays of one length and dtype, of which either may have a file."""
    for old, new in zip(pieces(source), pieces(target), strict=True):
        new[:] = old


def joined(parts: Sequence[NDArray[np.uint8]], folder: Path | None) -> NDArray[np.uint8]:
    """The parts one after another, in an `empty` array."""
    whole = rest = empty(sum(map(len, parts)), folder)
    for part in parts:
        copy(part, rest[: len(part)])
        rest = rest[len(part) :]
    return whole
