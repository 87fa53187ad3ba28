"""Moves and copies files within a home, durably. Every function raises DiskError if the disk fails."""

import errno
import filecmp
from collections.abc import Iterable
from contextlib import suppress
from itertools import count
from pathlib import Path

from p2pnode.config.site.home import Home
from p2pnode.errors import disk_errors
from p2pnode.system.files import make_folder, replace_file, sync, write_all

_CHUNK_BYTES = 2**20


def move(home: Home, names: Iterable[Path], source: Path, target: Path) -> None:
    """Move files from one folder to another. Where a name is taken, the moved file gets a number at its end."""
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
    """Give a file a number at the end of its name. Returns the new path."""
    aside = _free(file)
    with disk_errors(aside):
        file.replace(aside)
        sync(file.parent)
    return aside


def copy(home: Home, source: Path, target: Path) -> None:
    """Let `target` have the content of `source`. A link would not do: `cp` overwrites a file in place."""

    def write_chunks(fd: int) -> None:
        with source.open("rb") as file:
            while chunk := file.read(_CHUNK_BYTES):
                write_all(fd, chunk)

    if not same(source, target):
        _make_folders(home, target.parent)
        replace_file(target, write_chunks)


def write(home: Home, target: Path, text: str) -> None:
    _make_folders(home, target.parent)
    replace_file(target, lambda fd: write_all(fd, text.encode()))


def same(one: Path, other: Path) -> bool:
    """Whether both files exist, with equal bytes."""
    filecmp.clear_cache()  # it trusts timestamps
    with suppress(OSError):
        return filecmp.cmp(one, other, shallow=False)
    return False


def remove(file: Path) -> None:
    with disk_errors(file):
        file.unlink()
        sync(file.parent)


def _rename(home: Home, old: Path, new: Path) -> None:
    try:
        old.replace(new)
    except OSError as error:
        if error.errno != errno.EXDEV:
            raise
        copy(home, old, new)  # the owner has linked a folder to another disk
        old.unlink()


def _free(path: Path) -> Path:
    numbered = (path.with_name(f"{path.name}.{number}") for number in count(1))
    return next(one for one in numbered if not one.exists()) if path.exists() else path


def _make_folders(home: Home, folder: Path) -> None:
    """Also where they exist: a killed process may have made them, but not durably."""
    if folder != home.path:
        _make_folders(home, folder.parent)
        make_folder(folder)
