"""A simulated disk: it loses what was not synchronised. It covers one folder of the real file system.

The code under test calls `os` as usual. `Disk` changes the real files, so that they can be read back, and records every
change, so that `Disk.images` can list what a power cut may leave. A killed process leaves all that it wrote readable,
but no more durable than before. So does a failed flush, and as on Linux, no later flush writes those bytes.
"""

import copy
import fcntl
import itertools
import os
import pickle
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from random import Random

import pytest

from p2pnode.storage import recent_signatures
from tests.machines import require_linux

require_linux()  # On macOS, the node synchronises by other calls than those that this disk records.

SECTOR = 512
"""Bytes that a disk writes all or not at all."""

TEAR_EVERY, REST_TEAR_EVERY = 23, 128
"""Distance in bytes between the places where a write of the journal is torn, and where one of other files is.

The places shift from write to write, so that records of the journal are torn everywhere.
"""

Files = dict[str, bytes | None]
"""The content of a folder, by relative path; None stands for a folder."""


@dataclass
class Inode:
    """A file's content, independent of its name.

    Args:
        durable: what survives every power cut.
        pending: changes that were not synchronised: (offset, bytes), or (length, None) for a truncation.
        cached: what is readable before the pending changes, if a failed synchronisation has left that in memory only.
    """

    durable: bytes = b""
    pending: list[tuple[int, bytes | None]] = field(default_factory=list)
    cached: bytes | None = None

    @property
    def now(self) -> bytes:
        return _changed(self.durable if self.cached is None else self.cached, self.pending)

    def sync(self) -> None:
        """Make the pending changes and the length durable. Bytes that never reached the disk are zeros there."""
        now = self.now
        self.durable, self.pending = _fitted(_changed(self.durable, self.pending), len(now)), []
        self.cached = None if now == self.durable else now

    def fail_sync(self) -> None:
        """Mark the pending changes as written, without writing them."""
        self.cached, self.pending = self.now, []

    def evict(self) -> None:
        """Drop from memory what a failed synchronisation has left there, so that reads return what the disk has."""
        if self.cached is not None:
            self.cached = _fitted(self.durable, len(self.cached))

    def variants(self, every: int) -> Iterator[tuple[str, bytes]]:
        """What a power cut may leave, beside all changes and none. The last write is torn at `every` so many bytes."""
        for count in range(1, len(self.pending)):
            yield "a part", _changed(self.durable, self.pending[:count])
        if not self.pending:
            return
        offset, data = self.pending[-1]
        if data is not None:
            before = _changed(self.durable, self.pending[:-1])
            ends = range(1 + offset % every, len(data), every)
            yield from (("torn", _changed(before, [(offset, data[:end])])) for end in ends)
        whole, begin = self.now, min(offset for offset, _ in self.pending)
        sectors = range((begin // SECTOR + 1) * SECTOR, len(whole), SECTOR)
        yield from (("zeros", self._unwritten_from(cut, whole, self.pending)) for cut in (begin, *sectors))

    def torn(self, random: Random) -> bytes:
        """A random content that a power cut may leave."""
        changes = self.pending[: random.randint(0, len(self.pending))]
        if not changes:
            return self.durable
        offset, data = changes[-1]
        if data is None:
            return _changed(self.durable, changes)
        whole = _changed(self.durable, [*changes[:-1], (offset, data[: random.randint(0, len(data))])])
        cut = random.randint(offset // SECTOR, len(whole) // SECTOR + 1) * SECTOR
        return self._unwritten_from(max(cut, offset), whole, changes) if random.random() < 0.5 else whole

    def _unwritten_from(self, cut: int, whole: bytes, changes: list[tuple[int, bytes | None]]) -> bytes:
        """`whole` up to `cut`. The later sectors keep what they had before the changes, and new ones have zeros."""
        before = _changed(self.durable, [change for change in changes if change[1] is None])
        return whole[:cut] + _fitted(before, len(whole))[cut:]


def _changed(content: bytes, changes: list[tuple[int, bytes | None]]) -> bytes:
    for offset, data in changes:
        content = _fitted(content, offset) + (b"" if data is None else data + content[offset + len(data) :])
    return content


def _fitted(content: bytes, length: int) -> bytes:
    return content[:length].ljust(length, b"\0")


@dataclass(frozen=True)
class Rename:
    """A change of names in a folder: one goes, one comes, or both. It is durable once the folder is synchronised."""

    folder: str
    old: str | None = None
    new: str | None = None
    inode: Inode | None = None

    def apply(self, names: dict[str, Inode | None]) -> None:
        if self.old is not None:
            names.pop(self.old, None)
        if self.new is not None:
            names[self.new] = self.inode


class Disk:
    """All files under `root`.

    Each new one is that of a system that has just started; a copy (`fork`) is that of the same system.

    Args:
        root: a folder of the real file system; emptied, and filled with `files`.
        files: the first content, all durable.
    """

    _boots = itertools.count()

    def __init__(self, root: Path, files: Files) -> None:
        self.root = root
        self.boot = next(self._boots)
        self.witnessed: dict[bytes, bytes] = {}
        self.before: Callable[[str], None] = lambda operation: None
        """Called with the name of each operation that writes or synchronises. If it raises, the operation fails; a
        write then does one half."""
        self.durable = {name: None if data is None else Inode(data) for name, data in files.items()}
        self.names = dict(self.durable)
        self.renames: list[Rename] = []
        self._open: dict[int, tuple[str, Inode | None]] = {}
        self.restore()

    def fork(self) -> Disk:
        """A copy as of now, without open files. Call `restore` before use."""
        twin = copy.copy(self)
        twin.before, twin._open = lambda operation: None, {}
        # Pickling makes a deep copy much faster than `copy.deepcopy` does.
        twin.durable, twin.names, twin.renames = pickle.loads(pickle.dumps((self.durable, self.names, self.renames)))
        twin.witnessed = dict(self.witnessed)
        return twin

    def restore(self) -> Disk:
        """Write this disk's content to the real files, and remove all others."""
        self.root.mkdir(exist_ok=True)
        files = _contents(self.names)
        for entry in sorted(self.root.rglob("*"), reverse=True):  # a folder's content before the folder
            if self._name(entry) not in files:
                entry.rmdir() if entry.is_dir() else entry.unlink()
        for name, data in sorted(files.items()):  # a folder before its content
            path = self.root / name
            if data is None:
                path.mkdir(exist_ok=True)
            elif not (path.exists() and path.read_bytes() == data):
                path.write_bytes(data)
        return self

    def images(self) -> Iterator[tuple[str, Files]]:
        """What a power cut may leave now, as (kind, files). The same files may appear more than once."""
        for folders in ({"."}, {"."} ^ {rename.folder for rename in self.renames}, None):
            renames = [rename for rename in self.renames if folders is None or rename.folder in folders]
            for count in sorted({0, len(renames) // 2, max(0, len(renames) - 1), len(renames)}):
                names = dict(self.durable)
                for rename in renames[:count]:
                    rename.apply(names)
                yield "lost", _contents(names, lambda inode: inode.durable)
                yield "kept", _contents(names)
        for name, inode in self.names.items():
            if inode is not None:
                for kind, content in inode.variants(TEAR_EVERY if name.endswith(".journal") else REST_TEAR_EVERY):
                    yield kind, _contents(self.names) | {name: content}

    def after_power_cut(self, random: Random) -> Files:
        """A random one of the contents that a power cut may leave. Of several changes any may be lost, in any order.

        One file keeps its changes up to some byte, and perhaps zeros instead of its last sectors.
        """
        names = dict(self.durable)
        for rename in self.renames:
            if random.random() < 0.5:
                rename.apply(names)
        return _contents(names, lambda inode: inode.torn(random))

    # The operations of `os`.

    def open(self, path: Path, flags: int, mode: int = 0o777) -> int:
        name = self._name(path)
        inode = self.names.get(name)
        creates = flags & os.O_CREAT and name not in self.names
        if creates or flags & os.O_TRUNC:
            self.before("open")
        fd = _REAL["open"](path, flags, mode)
        if creates:
            inode = Inode()
            self._rename(Rename(_folder(name), new=name, inode=inode))
        elif flags & os.O_TRUNC:
            inode.pending.append((0, None))
        self._open[fd] = (name, inode)
        return fd

    def write(self, fd: int, data: bytes) -> int:
        try:
            self.before("write")
        except OSError:
            self._put(fd, data[: len(data) // 2])
            raise
        return self._put(fd, data)

    def fsync(self, fd: int) -> None:
        name, inode = self._open[fd]
        try:
            self.before("fsync folder" if inode is None else "fsync")
        except OSError:
            if inode is not None:
                inode.fail_sync()
            raise
        if inode is not None:
            inode.sync()
            return
        for rename in self.renames:
            if rename.folder == name:
                rename.apply(self.durable)
        self.renames = [rename for rename in self.renames if rename.folder != name]

    fdatasync = fsync

    def truncate(self, path: Path, length: int) -> None:
        self.before("truncate")
        self.names[self._name(path)].pending.append((length, None))
        _REAL["truncate"](path, length)

    def ftruncate(self, fd: int, length: int) -> None:
        self.before("ftruncate")
        self._open[fd][1].pending.append((length, None))
        _REAL["ftruncate"](fd, length)

    def replace(self, source: Path, target: Path) -> None:
        self.before("rename")
        old, new = self._name(source), self._name(target)
        self._rename(Rename(_folder(new), old, new, self.names[old]))
        _REAL["replace"](source, target)

    def unlink(self, path: Path) -> None:
        self.before("unlink")
        name = self._name(path)
        _REAL["unlink"](path)
        self._rename(Rename(_folder(name), old=name))

    def mkdir(self, path: Path, mode: int = 0o777) -> None:
        name = self._name(path)
        if name in self.names:
            raise FileExistsError(path)
        self.before("mkdir")
        _REAL["mkdir"](path, mode)
        self._rename(Rename(_folder(name), new=name))

    def close(self, fd: int) -> None:
        del self._open[fd]
        _REAL["close"](fd)

    def close_all(self) -> None:
        """Close the files of a dead process."""
        for fd in list(self._open):
            self.close(fd)

    def covers(self, file: object) -> bool:
        """Whether an open file or a path is on this disk."""
        return file in self._open if isinstance(file, int) else f"{file}/".startswith(f"{self.root}/")

    def _put(self, fd: int, data: bytes) -> int:
        inode = self._open[fd][1]
        appends = fcntl.fcntl(fd, fcntl.F_GETFL) & os.O_APPEND
        inode.pending.append((len(inode.now) if appends else os.lseek(fd, 0, os.SEEK_CUR), bytes(data)))
        return _REAL["write"](fd, data)

    def _rename(self, rename: Rename) -> None:
        rename.apply(self.names)
        self.renames.append(rename)

    def _name(self, path: Path) -> str:
        return str(path)[len(str(self.root)) + 1 :] or "."


def _contents(names: dict[str, Inode | None], of: Callable[[Inode], bytes] = lambda inode: inode.now) -> Files:
    """The files whose folder exists."""
    return {
        name: None if inode is None else of(inode)
        for name, inode in names.items()
        if _folder(name) == "." or _folder(name) in names
    }


def _folder(name: str) -> str:
    return name.rpartition("/")[0] or "." if name != "." else ""


_REAL = {
    name: getattr(os, name)
    for name in ("open", "write", "fsync", "fdatasync", "truncate", "ftruncate", "replace", "unlink", "mkdir", "close")
}


class Witness:
    """A witness in the memory of the disk's system."""

    def __init__(self, disk: Disk, token: bytes) -> None:
        self._memory, self._token = disk.witnessed, token

    def note(self, record: bytes) -> None:
        self._memory[self._token] = record

    def confirms(self, records: list[bytes]) -> bool:
        return self._memory.get(self._token) in records

    def remove(self) -> None:
        self._memory.pop(self._token, None)

    def begin(self) -> None: ...

    def close(self) -> None: ...


class Machine:
    """Redirects `os` to `disk` for its files, until `patch` is undone."""

    def __init__(self, patch: pytest.MonkeyPatch) -> None:
        self.disk: Disk | None = None
        patch.setattr(recent_signatures, "Witness", lambda token: Witness(self.disk, token))
        for name in _REAL:
            patch.setattr(os, name, self._redirected(name))

    def _redirected(self, name: str) -> Callable[..., object]:
        def call(file: object, *more: object, **options: object) -> object:
            if self.disk is None or not self.disk.covers(file):
                return _REAL[name](file, *more, **options)
            return getattr(self.disk, name)(file, *more)

        return call
