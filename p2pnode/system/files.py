"""Writes files and folders atomically and durably. A write is durable once it survives a power cut.

`replace_file` and `make_folder` raise DiskError if the disk fails. The other functions raise OSError, which a caller
turns into DiskError with `errors.disk_errors`.
"""

import errno
import fcntl
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from pathlib import Path

from p2pnode.errors import disk_errors

UNFINISHED = ".new"
"""This suffix marks a temporary file that is still being written, or that a crash left incomplete."""

_CHUNK_BYTES = 2**20
"""`write_again` holds this many bytes at once. They are whole pages, so the system reads nothing to complete one."""

_WRITE_BYTES = 2**16
"""The most bytes of one write. Linux caches larger ones in large pages, which a virtual machine must often ask for."""

_REQUESTED: ContextVar[tuple[Path, ...]] = ContextVar("requested", default=())


@contextmanager
def following_umask(*paths: Path) -> Iterator[None]:
    """Lets the umask decide who can read the files that `replace_file` writes at or below these paths in the block.

    This is for files that a user has asked for, such as an export. All other files stay private.
    """
    token = _REQUESTED.set((*_REQUESTED.get(), *paths))
    try:
        yield
    finally:
        _REQUESTED.reset(token)


def replace_file(path: Path, write: Callable[[int], None], *, durable: bool = True) -> None:
    """Creates or replaces a file atomically, so that a reader sees all of the old content or all of the new.

    Only the owner of the new file can read it, unless `following_umask` names it.

    Args:
        write: a function that writes the new content to the file descriptor that it receives.
        durable: true to wait until the new content is on the disk. Without that wait, a power cut may leave the old
            content, the new content, or neither.

    Raises:
        DiskError: if the file cannot be written.
    """
    is_private = not any(map(path.is_relative_to, _REQUESTED.get()))
    # A requested file lies among the user's own, of which one may well end with the plain suffix.
    temporary = path.with_name(path.name + ("" if is_private else ".p2pnode") + UNFINISHED)
    with disk_errors(path):
        # A killed process may have left the temporary file with another mode, which opening does not change.
        if not is_private:
            temporary.unlink(missing_ok=True)
        with _opened(temporary, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600 if is_private else 0o666) as fd:
            if is_private:
                os.fchmod(fd, 0o600)
            write(fd)
            if durable:
                # The content must be on the disk before the rename, or a power cut could leave `path` incomplete.
                flush(fd)
        temporary.replace(path)
        if durable:
            # The rename changes the folder, so it is durable only once the folder is flushed.
            sync(path.parent)


def exists(path: Path) -> bool:
    """Returns whether the path exists, and raises OSError if the system cannot tell.

    `Path.exists` answers False then. A node would take a forbidden or failing file for a missing one, and could forget
    its votes or its spent privacy.
    """
    try:
        path.stat()
    except OSError as error:
        if error.errno not in (errno.ENOENT, errno.ENOTDIR, errno.ELOOP):
            raise
        return False
    except ValueError:  # No file can have this name.
        return False
    return True


def is_file(path: Path) -> bool:
    """Returns whether the path is a regular file, and raises OSError if the system cannot tell; see `exists`."""
    return exists(path) and path.is_file()


def make_folder(path: Path) -> None:
    """Creates a folder durably if it is missing, and deletes the incomplete temporary files that a crash left in it.

    Raises:
        DiskError: if the parent folder is missing, or the disk fails.
    """
    with disk_errors(path):
        path.mkdir(exist_ok=True)
        # The folder's name is an entry of its parent, so the parent must be flushed.
        sync(path.parent)
        for unfinished in path.glob(f"*{UNFINISHED}"):
            unfinished.unlink()
        # A killed process may have left names that are readable, but not yet durable.
        sync(path)


def sync(path: Path) -> None:
    """Waits until the content of a file, or the list of names in a folder, is on the disk."""
    with _opened(path, os.O_RDONLY) as fd:
        flush(fd)


def write_again(path: Path) -> None:
    """Overwrites a file with its own content, and waits until all that can be read from it is on the disk.

    `sync` is not enough for a file that another process wrote. If a flush failed there, Linux keeps the data readable
    but marks them as written, so a later flush skips them (Rebello and others, USENIX ATC 2020). Read the file only
    after this call, because the system may drop such data at any time before.

    An interrupted call changes no byte. The file keeps its owner, mode and locks, and no second copy takes room.
    """
    with _opened(path, os.O_RDWR) as fd:
        while chunk := os.pread(fd, _CHUNK_BYTES, os.lseek(fd, 0, os.SEEK_CUR)):
            write_all(fd, chunk)
        flush(fd)


def flush(fd: int, *, metadata: bool = True) -> None:
    """Waits until everything that was written to an open file is on the disk, where it survives a power cut.

    Args:
        metadata: true to flush the file's timestamps too, which a power cut may otherwise lose.
    """
    # On macOS, fsync leaves the data in the drive's cache and fdatasync is missing, so F_FULLFSYNC comes first.
    if (full_flush := getattr(fcntl, "F_FULLFSYNC", None)) is not None:
        try:
            fcntl.fcntl(fd, full_flush)
        except OSError as error:
            # Only a lack of support permits the fallback. After a real failure, the data may be lost.
            if error.errno not in (errno.ENOTSUP, errno.ENOTTY, errno.EINVAL):
                raise
            os.fsync(fd)  # This file system offers nothing stronger.
    elif metadata or not hasattr(os, "fdatasync"):
        os.fsync(fd)
    else:
        os.fdatasync(fd)


def uncache(fd: int, start: int = 0) -> None:
    """Lets the system reuse the memory that caches a file's flushed bytes from `start` on, if it can.

    Otherwise each write takes new memory. That is slow in a virtual machine, and displaces the site's cached data.
    """
    if hasattr(os, "posix_fadvise"):
        with suppress(OSError):
            os.posix_fadvise(fd, start, 0, os.POSIX_FADV_DONTNEED)


@contextmanager
def _opened(path: Path, flags: int, mode: int = 0o600) -> Iterator[int]:
    """Opens a file descriptor for the block, and closes it afterwards. A new file gets `mode`, less the umask."""
    fd = os.open(path, flags, mode)
    try:
        yield fd
    finally:
        os.close(fd)


def write_all(fd: int, data: bytes | memoryview) -> None:
    """Writes all of `data` to a file descriptor, in several system calls if necessary, without flushing it."""
    view = memoryview(data)
    while view:
        view = view[os.write(fd, view[:_WRITE_BYTES]) :]
