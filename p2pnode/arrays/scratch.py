"""Keeps large arrays in memory-mapped files, so that only the pieces in use count towards the process's memory.

The operating system caches the other pieces while it has memory to spare. Callers report the pieces that they have used
to `touched`, which releases their memory. The files of `empty` and `zeros` have no name, so a crash leaves none behind.
"""

import mmap
import os
import shutil
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryFile
from threading import Lock
from typing import Any, BinaryIO, cast
from weakref import WeakValueDictionary

import numpy as np
from numpy.typing import NDArray

PIECE_BYTES = 2**22
"""Large arrays are copied and read in pieces of this many bytes. An array of only one piece is not worth a file."""

RESIDENT_SHARE = 1 / 64
"""About this fraction of a memory-mapped array may stay in the process's memory, in addition to one piece.

The memory is not released after every piece, because each release walks all pages of the array.
"""

SPARE_ARRAYS = 3
"""`empty` creates a file only if the disk then still has this many times the file's size free.

Peers decide when such a file is created, and a node halts if its next checkpoint does not fit on the disk. The spare
room is for that checkpoint, which holds the state, the residual, and the optimizer's moments.
"""

_IN_PLACE = ("ext4", "xfs")
"""These file systems overwrite a file in place. Others, such as Btrfs and ZFS, need new disk space for every write."""


class _Mapping(mmap.mmap):
    """A memory map of a file that registers itself in `_mappings`, so that `touched` can find it by an address.

    Attributes:
        address: the memory address of the first mapped byte.
        touched: the number of bytes that were used since the map's memory was last released.
    """

    touched = 0

    def __init__(self, *_: object, **__: object) -> None:
        self.address: int = np.frombuffer(self, np.uint8).ctypes.data
        with _lock:
            _mappings[self.address] = self
        # Huge pages are requested, because the faults of small pages take longer than the pass over the array itself.
        with suppress(AttributeError, OSError):
            self.madvise(mmap.MADV_HUGEPAGE)


_mappings: WeakValueDictionary[int, _Mapping] = WeakValueDictionary()
"""This table holds all live memory maps by their start addresses.

An array that has passed through torch no longer refers to its map, so only its address can identify the map.
"""

_lock = Lock()
"""This lock guards `_mappings`, and the count of used bytes in each map."""


def empty(nbytes: int, folder: Path | None) -> NDArray[np.uint8]:
    """Returns an uninitialized array of `nbytes` bytes, backed by a temporary file in `folder` if possible.

    The file disappears with the last view of the array. The caller must report all reads and writes to `touched`.

    The array is in ordinary memory if it is small, if `folder` is None, or if the disk space cannot be spared and
    reserved. The space must be reserved, because a write to a mapped file on a full disk kills the process.
    """
    if folder is not None and nbytes > PIECE_BYTES and hasattr(os, "posix_fallocate"):
        with suppress(OSError):
            return _reserved(nbytes, folder, SPARE_ARRAYS * nbytes)
    return np.empty(nbytes, np.uint8)


def zeros(nbytes: int, folder: Path, spare_bytes: int) -> NDArray[np.uint8]:
    """Returns an array of `nbytes` zero bytes in a temporary file in `folder`, which may be overwritten many times.

    The caller must report all reads and writes to `touched`.

    Raises:
        OSError: if the file would leave less than `spare_bytes` free on the disk, or if the file system does not
            overwrite in place, so that a full disk could make a later write fail.
    """
    if not overwrites_in_place(folder):
        raise OSError("its file system is neither ext4 nor XFS")
    return _reserved(nbytes, folder, spare_bytes)


def overwrites_in_place(folder: Path) -> bool:
    """Returns whether the folder's file system overwrites files in place, as ext4 and XFS do.

    On such a file system, space that was reserved once suffices for any number of writes. Only Linux provides this
    information, so the result is False on other systems.
    """
    try:
        device, mounts = folder.stat().st_dev, Path("/proc/self/mountinfo").read_bytes().decode(errors="replace")
    except OSError:
        return False
    rows = (line.split(" ") for line in mounts.split("\n") if line)
    # In each row of mountinfo, the third field is the device, and the type of the file system follows the "-".
    kinds = {row[2]: row[row.index("-") + 1] for row in rows}
    return kinds.get(f"{os.major(device)}:{os.minor(device)}") in _IN_PLACE


def _reserved(nbytes: int, folder: Path, spare_bytes: int) -> NDArray[np.uint8]:
    """Returns a byte array that is mapped to a new temporary file in `folder`, with preallocated disk space.

    Raises:
        OSError: if the space cannot be allocated, or less than `spare_bytes` would remain free.
    """
    if shutil.disk_usage(folder).free < nbytes + spare_bytes:
        raise OSError(f"its disk has less than {(nbytes + spare_bytes) / 2**20:.0f} MiB free")
    with TemporaryFile(dir=folder) as file:
        os.posix_fallocate(file.fileno(), 0, nbytes)
        return np.ndarray(nbytes, np.uint8, _Mapping(file.fileno(), nbytes))


def mapped(file: BinaryIO, offset: int, nbytes: int) -> NDArray[np.uint8]:
    """Returns a read-only, memory-mapped array of the `nbytes` bytes that begin at `offset` in an open file.

    Nobody may overwrite or shorten the file while the array lives. The caller must report all reads to `touched`.

    Raises:
        ValueError: if the file ends before the last of these bytes.
    """
    # A mapping must begin at a multiple of the allocation granularity, so it begins up to that much earlier.
    skipped = offset % mmap.ALLOCATIONGRANULARITY
    mapping = _Mapping(file.fileno(), skipped + nbytes, access=mmap.ACCESS_READ, offset=offset - skipped)
    return np.ndarray(nbytes, np.uint8, mapping, skipped)


def has_file(array: NDArray[Any]) -> bool:
    """Returns whether an array that this module created, or a NumPy view of it, is backed by a memory-mapped file."""
    return isinstance(_owner(array), _Mapping)


def _owner(piece: memoryview | NDArray[Any]) -> object:
    """Returns the object that owns the memory of an array or view, such as a memory map, or None if NumPy does."""
    owner: object = piece.obj if isinstance(piece, memoryview) else piece
    while isinstance(owner, np.ndarray):
        owner = owner.base
    return owner


def touched(piece: memoryview | NDArray[Any]) -> None:
    """Records that a piece of an array was read or written, so that the memory of a file-backed array can be released.

    Once the used pieces add up to `RESIDENT_SHARE` of the array, its pages go back to the operating system. The content
    stays in the file. The call has no effect on an array in ordinary memory.

    Any thread may call this function, also while other threads use the array.
    """
    owner = _owner(piece)
    # A torch tensor hides the map that owns its memory, so the map is looked up by the address.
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
            # The release loses no data, because the map is shared with its file.
            # It fails if the process has locked its memory.
            with suppress(OSError):
                owner.madvise(mmap.MADV_DONTNEED)


def pieces[Array: NDArray[Any]](array: Array) -> Iterator[Array]:
    """Yields a flat array as consecutive views of at most `PIECE_BYTES` bytes each.

    Each view is reported to `touched` when the next one is requested, so a pass over a file-backed array needs little
    memory.
    """
    length = PIECE_BYTES // array.itemsize
    for begin in range(0, len(array), length):
        yield (piece := cast(Array, array[begin : begin + length]))
        touched(piece)


def clear(array: NDArray[Any]) -> None:
    """Fills a flat array with zeros, piece by piece. It may be backed by a file."""
    for piece in pieces(array):
        piece.fill(0)


def copy[Array: NDArray[Any]](source: Array, target: Array) -> None:
    """Copies a flat array into another of the same length and dtype, piece by piece. Either may be backed by a file."""
    for old, new in zip(pieces(source), pieces(target), strict=True):
        new[:] = old


def joined(parts: Sequence[NDArray[np.uint8]], folder: Path | None) -> NDArray[np.uint8]:
    """Returns the concatenation of some byte arrays, in a temporary file in `folder` if it is large and fits."""
    whole = rest = empty(sum(map(len, parts)), folder)
    for part in parts:
        copy(part, rest[: len(part)])
        rest = rest[len(part) :]
    return whole
