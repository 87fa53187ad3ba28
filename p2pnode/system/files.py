"""Atomic and durable writes of files and folders. Every function raises DiskError if the disk fails."""

import errno
import fcntl
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from p2pnode.errors import disk_errors

UNFINISHED = ".new"
"""Suffix of a file that is being written, or that a crash left incomplete."""


def replace_file(path: Path, write: Callable[[int], None], *, durable: bool = True) -> None:
    """Replace the content of `path` atomically. Only its owner can read the file.

    Args:
        write: writes the new content to a file descriptor.
        durable: whether to wait for the disk. Without, a power cut may leave the old content, the new one, or neither.
    """
    temporary = path.with_name(path.name + UNFINISHED)
    with disk_errors(path):
        with _opened(temporary, os.O_WRONLY | os.O_CREAT | os.O_TRUNC) as fd:
            os.fchmod(fd, 0o600)  # a killed process may have left the file with another mode
            write(fd)
            if durable:
                flush(fd)
        temporary.replace(path)
        if durable:
            sync(path.parent)


def make_folder(path: Path) -> None:
    """Make a folder durably if it is missing, and remove incomplete files from it."""
    with disk_errors(path):
        path.mkdir(exist_ok=True)
        sync(path.parent)
        for unfinished in path.glob(f"*{UNFINISHED}"):
            unfinished.unlink()
        sync(path)  # a killed process may have left names that are readable but not durable


def sync(path: Path) -> None:
    """Make a file's content durable, or the names in a folder."""
    with _opened(path, os.O_RDONLY) as fd:
        flush(fd)


def flush(fd: int, *, metadata: bool = True) -> None:
    """Wait until an open file survives a power cut. Without `metadata`, its timestamps may be lost.

    On macOS, fsync leaves the data in the drive's cache, and fdatasync is missing.
    """
    if (full_flush := getattr(fcntl, "F_FULLFSYNC", None)) is not None:
        try:
            fcntl.fcntl(fd, full_flush)
        except OSError as error:
            if error.errno not in (errno.ENOTSUP, errno.ENOTTY, errno.EINVAL):
                raise
            os.fsync(fd)  # all that this file system offers
    elif metadata or not hasattr(os, "fdatasync"):
        os.fsync(fd)
    else:
        os.fdatasync(fd)


@contextmanager
def _opened(path: Path, flags: int) -> Iterator[int]:
    fd = os.open(path, flags, 0o600)
    try:
        yield fd
    finally:
        os.close(fd)


def write_all(fd: int, data: bytes | memoryview) -> None:
    """Write all of `data`, in several calls if necessary."""
    view = memoryview(data)
    while view:
        view = view[os.write(fd, view) :]
