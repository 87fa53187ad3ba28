"""This module moves, copies and deletes files within a home, durably. A failure of the disk raises DiskError."""

import errno
import filecmp
from collections.abc import Iterable
from contextlib import suppress
from itertools import count
from pathlib import Path

from p2pnode.config.site.home import Home
from p2pnode.errors import disk_errors
from p2pnode.system.files import exists, make_folder, replace_file, sync, write_all

_CHUNK_BYTES = 2**20


def move(home: Home, names: Iterable[Path], source: Path, target: Path) -> None:
    """Move the files with these relative names from the folder `source` to the folder `target`, durably.

    Nothing is overwritten. If the target has a different file of the same name, the moved file gets a number at the end
    of its name. If the target has an identical file, the source's file is only deleted.
    """
    for name in names:
        old, new = source / name, target / name
        _make_folders(home, new.parent)
        with disk_errors(new):
            if same(old, new):
                sync(new.parent)
                old.unlink()
            else:
                _rename(home, old, _free(new))
                sync(new.parent)
            sync(old.parent)


def set_aside(file: Path) -> Path:
    """Rename an existing file to NAME.1, or to the next free number, durably. Return the new path."""
    aside = _free(file)
    with disk_errors(aside):
        file.replace(aside)
        sync(file.parent)
    return aside


def copy(home: Home, source: Path, target: Path) -> None:
    """Copy `source` to `target` in the home, atomically and durably, unless both have the same content already.

    A hard link would not do, because a user's `cp` overwrites a file in place, and would change the link's content too.
    """

    def write_chunks(fd: int) -> None:
        with source.open("rb") as file:
            while chunk := file.read(_CHUNK_BYTES):
                write_all(fd, chunk)

    if not same(source, target):
        _make_folders(home, target.parent)
        replace_file(target, write_chunks)


def write(home: Home, target: Path, text: str) -> None:
    """Write the text to the file `target` in the home, atomically and durably, and create any missing folders."""
    _make_folders(home, target.parent)
    replace_file(target, lambda fd: write_all(fd, text.encode()))


def same(one: Path, other: Path) -> bool:
    """Return whether both files exist and have the same content."""
    # The cache trusts timestamps, and could miss a change of content.
    filecmp.clear_cache()
    with suppress(OSError):
        return filecmp.cmp(one, other, shallow=False)
    return False


def remove(file: Path) -> None:
    """Delete a file durably."""
    with disk_errors(file):
        file.unlink()
        sync(file.parent)


def _rename(home: Home, old: Path, new: Path) -> None:
    try:
        old.replace(new)
    except OSError as error:
        if error.errno != errno.EXDEV:
            raise
        # A rename cannot cross file systems, as when the owner has linked a folder to another disk.
        copy(home, old, new)
        old.unlink()


def _free(path: Path) -> Path:
    """Return `path` if no file has this name, and else the first unused one of PATH.1, PATH.2 and so on."""
    numbered = (path.with_name(f"{path.name}.{number}") for number in count(1))
    return next(one for one in numbered if not exists(one)) if exists(path) else path


def _make_folders(home: Home, folder: Path) -> None:
    """Create `folder` and its parents below the home, and make them durable.

    Folders that exist are made durable too, because a killed process may have created them without doing so.
    """
    if folder != home.path:
        _make_folders(home, folder.parent)
        make_folder(folder)
