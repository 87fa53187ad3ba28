"""Holds the initial weights of a network that has no homes yet, on disk."""

import os
import weakref
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory

from p2pnode.errors import disk_errors

_CHUNK_BYTES = 2**20


class StartFile:
    """An open file, which needs no name. So nothing is left of it when the command ends, or is killed."""

    def __init__(self, path: Path) -> None:
        with disk_errors(path):
            self._fd = os.open(path, os.O_RDONLY)
        self._size = os.fstat(self._fd).st_size
        self._close = weakref.finalize(self, os.close, self._fd)

    @classmethod
    def of(cls, parts: Iterable[bytes | memoryview], near: Path | None = None) -> StartFile:
        """A file with this content; see `scratch_folder`. Raises `DiskError` if it cannot be written."""
        with scratch_folder(near) as folder:
            write_parts(path := Path(folder, "start"), parts)
            return cls(path)

    def __len__(self) -> int:
        return self._size

    def __iter__(self) -> Iterator[bytes]:
        at = 0
        while chunk := os.pread(self._fd, _CHUNK_BYTES, at):
            at += len(chunk)
            yield chunk

    def __bytes__(self) -> bytes:
        return b"".join(self)

    def close(self) -> None:
        """Free its space on the disk now. Reading then fails."""
        self._close()
        self._fd = -1


def write_parts(path: Path, parts: Iterable[bytes | memoryview]) -> None:
    """Write a file piece by piece. Raises `DiskError` if the disk fails."""
    with disk_errors(path), path.open("wb") as file:
        file.writelines(parts)


def scratch_folder(near: Path | None) -> TemporaryDirectory[str]:
    """A folder on the disk of `near`, which may not exist yet. Without that or the right to write there, the system's.

    The system's temporary folder is often small, or in memory.
    """
    if near is not None:
        with suppress(OSError):
            existing = next(each for each in (near.absolute(), *near.absolute().parents) if each.is_dir())
            return TemporaryDirectory(prefix=".p2pnode-", dir=existing)
    return TemporaryDirectory(prefix="p2pnode-")
