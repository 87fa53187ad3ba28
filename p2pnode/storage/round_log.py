"""Keeps the updates and votes of recent rounds on disk: a few files, to which records are only appended.

A record is a head with its own checksum, and bytes whose digest the head names. The log drops what a crash or the disk
has damaged. That is safe: peers have the updates, and a member notices lost votes by its signer's journal.

A file is named after its first step, and holds all records of its steps. In format 1, that step is a multiple of
`FILE_STEPS`. Since format 2 a large step has its own file, so that forgetting it frees the disk at once.

A small record also stays in memory until its round ends. A large one leaves the memory as soon as it is written.
"""

import os
import re
import struct
import threading
import zlib
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import BinaryIO, NamedTuple

import numpy as np
from numpy.typing import NDArray

from p2pnode.arrays import scratch
from p2pnode.arrays.vectors import digest_of, digest_of_parts
from p2pnode.errors import DiskError, disk_errors
from p2pnode.protocols.header import DIGEST_BYTES, Digest, Slot
from p2pnode.storage.journal import RecordFile
from p2pnode.system.files import flush, make_folder, sync, write_all
from p2pnode.system.formats import Format

FORMAT = Format("rounds", 2)

FILE_STEPS = 8
"""Steps whose records share a file, at most. A new file costs a second flush."""

SHARED_BYTES_MAX = 2**20
"""A file of this size takes no further step."""

LARGE_BYTES = 16 * 2**20
"""A record of this length is large. Reading smaller ones back would cost more time than their memory is worth."""

_FIELDS = struct.Struct(f">BQBQ{DIGEST_BYTES}s")
"""Kind, step, exchange, length, digest."""
_CHECKSUM_BYTES = 4
_NAME = re.compile("([0-9]{20})-([0-9a-f]{64})")
_MARKS = [b"p2pnode rounds %d\n" % version for version in range(1, FORMAT.version + 1)]
_MARK = _MARKS[-1]


class Forgotten(LookupError):
    """The log does not have a record any more."""


class Record(NamedTuple):
    """Bytes of a round. The caller chooses `kind`, from 0 to 255."""

    kind: int
    slot: Slot
    digest: Digest
    data: NDArray[np.uint8]


class Head(NamedTuple):
    """A record without its bytes. `network` is in hex."""

    network: str
    kind: int
    slot: Slot
    digest: Digest


@dataclass(slots=True)
class _File:
    size: int = 0
    steps: set[int] = field(default_factory=set)


class _Place(NamedTuple):
    first: int
    """The step that names the file."""
    offset: int
    length: int


class RoundLog(RecordFile):
    """The records of one network, in the folder `path`. Call `recover` first.

    Any thread may call the other methods. `add`, `release` and `read` never wait for a write.

    Raises:
        DiskError: if the disk fails.
    """

    def __init__(
        self, path: Path, network: bytes, unusable: Callable[[Path, str], None] = lambda path, why: None
    ) -> None:
        super().__init__(path)
        self._network = network.hex()
        self._unusable = unusable
        self._unwritten: deque[Record] = deque()
        self._writing = threading.Lock()
        """Guards the files and their limit."""
        self._files: dict[int, _File] = {}
        self._bytes_max = self._needed = 0
        self._tables = threading.Lock()
        """Guards the next three, and is never held during I/O."""
        self._in_memory: dict[tuple[Slot, Digest], NDArray[np.uint8]] = {}
        self._places: dict[tuple[Slot, Digest], _Place] = {}
        self._checked: set[tuple[Slot, Digest]] = set()
        """Large records that were read since the last `release`. A masked round reads each update three times."""

    def recover(self) -> Iterator[Record]:
        """All sound records, one at a time, those of a round in their order. Deletes the files of other networks.

        Raises:
            NewerFormat: if a later release wrote a file.
        """
        if not self.path.exists():
            return
        make_folder(self.path)
        with disk_errors(self.path):
            for path in sorted(self.path.glob("*")):
                if (name := _NAME.fullmatch(path.name)) is None:
                    continue
                if name[2] != self._network:
                    path.unlink()
                    continue
                with path.open("r+b") as file:
                    yield from self._scan(file, path, int(name[1]))
                    flush(file.fileno())  # a killed process may have left records that are not durable

    @property
    def dirty(self) -> bool:
        """Whether `flush` must be called before anything is sent."""
        return bool(self._unwritten)

    def add(self, record: Record) -> None:
        with self._tables:
            self._in_memory[record.slot, record.digest] = record.data
        self._unwritten.append(record)

    def flush(self) -> None:
        """Make the records durable that were added before the call."""
        with self._writing, self._once():
            records = [self._unwritten.popleft() for _ in range(len(self._unwritten))]
            self._make_room(sum(len(record.data) for record in records))
            steps: dict[int, list[Record]] = {}
            for record in records:
                steps.setdefault(record.slot.step, []).append(record)
            for step, of_step in steps.items():
                self._append(self._file_for(step), of_step)

    def read(self, slot: Slot, digest: Digest) -> NDArray[np.uint8]:
        """The bytes of a record that was added or recovered. Those from the disk are checked against the digest.

        A large record is `scratch.mapped`: using it may wait for the disk, and its file takes space until then.
        It is checked once between two calls of `release`.

        Raises:
            Forgotten: if `forget` or `limit` has dropped it, perhaps during the call.
        """
        with self._tables:
            data, place = self._in_memory.get((slot, digest)), self._places.get((slot, digest))
            is_checked = (slot, digest) in self._checked
        if data is not None:
            return data
        if place is None:
            raise Forgotten(slot)
        try:
            data = _read(self._path(place.first), place, None if is_checked else digest)
        except (DiskError, ValueError):  # NumPy's error for an offset beyond the end
            with self._tables:
                if self._places.get((slot, digest)) is not place:
                    raise Forgotten(slot) from None
            raise
        with self._tables:
            if (slot, digest) not in self._places:  # another file may have taken the name
                raise Forgotten(slot)
            if place.length >= LARGE_BYTES:
                self._checked.add((slot, digest))
        return data

    def is_in_memory(self, slot: Slot, digest: Digest) -> bool:
        """Whether `read` needs no disk, until the next `release`. A large record may be written at any time."""
        data = self._in_memory.get((slot, digest))
        return data is not None and len(data) < LARGE_BYTES

    def release(self, before: Slot) -> None:
        """Keep the bytes of earlier rounds on disk only."""
        with self._tables:
            self._checked.clear()
            held = self._in_memory.items()
            self._in_memory = {key: data for key, data in held if key[0] >= before or key not in self._places}

    def forget(self, step: int) -> None:
        """Drop the records of earlier steps, and delete the files that have no others."""
        with self._writing, disk_errors(self.path):
            self._forget(step)

    def limit(self, nbytes: int, needed: int) -> None:
        """From now on, forget the oldest steps while the files would exceed `nbytes`, but none from `needed` on."""
        with self._writing, disk_errors(self.path):
            self._bytes_max, self._needed = nbytes, needed
            self._make_room(0)

    def _make_room(self, nbytes: int) -> None:
        for end in sorted(self._end(first) for first in self._files):
            if end > self._needed or nbytes + sum(file.size for file in self._files.values()) <= self._bytes_max:
                return
            self._forget(end)

    def _forget(self, step: int) -> None:
        with self._tables:  # before the files go, so that `read` can tell this from damage
            self._places = {key: place for key, place in self._places.items() if key[0].step >= step}
            self._in_memory = {key: data for key, data in self._in_memory.items() if key[0].step >= step}
        for first in [first for first in self._files if self._end(first) <= step]:
            self._path(first).unlink(missing_ok=True)
            del self._files[first]

    def _end(self, first: int) -> int:
        """The step after the last one of a file."""
        return max(self._files[first].steps, default=first) + 1

    def _file_for(self, step: int) -> int:
        for first, file in self._files.items():
            if step in file.steps:
                return first
        latest = max((first for first in self._files if step - step % FILE_STEPS <= first <= step), default=None)
        return latest if latest is not None and self._files[latest].size < SHARED_BYTES_MAX else step

    def _append(self, first: int, records: list[Record]) -> None:
        if not self._files:
            make_folder(self.path)
        file = self._files.setdefault(first, _File())
        fd = os.open(self._path(first), os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)
        try:
            file.size = before = os.lseek(fd, 0, os.SEEK_END)
            for kind, slot, digest, data in records:
                fields = _FIELDS.pack(kind, slot.step, slot.exchange, len(data), digest)
                head = (b"" if file.size else _MARK) + fields + _checksum(fields)
                write_all(fd, head)
                write_all(fd, data.data)
                with self._tables:
                    self._places[slot, digest] = _Place(first, file.size + len(head), len(data))
                    if len(data) >= LARGE_BYTES:
                        self._in_memory.pop((slot, digest), None)
                file.size += len(head) + len(data)
                file.steps.add(slot.step)
            flush(fd, metadata=False)
        finally:
            os.close(fd)
        if not before:
            sync(self.path)

    def _scan(self, file: BinaryIO, path: Path, first: int) -> Iterator[Record]:
        """Read a file, and cut it off before the first record whose end is unknown."""
        size, mark = path.stat().st_size, file.readline(2 * len(_MARK))
        FORMAT.refuse_newer_mark(mark, path)
        found = self._files[first] = _File(len(mark) if mark in _MARKS else 0)
        while found.size and (fields := _next_fields(file, size)):
            kind, step, exchange, length, digest = fields
            data = np.fromfile(file, np.uint8, length)
            found.size = file.tell()
            if digest_of(data) == digest and first <= step < first + FILE_STEPS:
                self._places[Slot(step, exchange), digest] = _Place(first, found.size - length, length)
                found.steps.add(step)
                yield Record(kind, Slot(step, exchange), digest, data)
            else:
                self._unusable(path, f"a record of step {step} is damaged")
        file.truncate(found.size)

    def _path(self, first: int) -> Path:
        return self.path / f"{first:020}-{self._network}"


def log_files(folder: Path) -> list[Path]:
    """The files of a log, in the order of their steps."""
    return sorted(path for path in folder.glob("*") if _NAME.fullmatch(path.name))


def read_heads(folder: Path) -> Iterator[Head]:
    """The complete records of a log, the latest first. It changes nothing, so the log's node may run."""
    for path in reversed(log_files(folder)):
        heads = []
        with suppress(FileNotFoundError), path.open("rb") as file:  # the node may have just forgotten it
            size = os.fstat(file.fileno()).st_size
            file.readline(2 * len(_MARK))
            while fields := _next_fields(file, size):
                kind, step, exchange, length, digest = fields
                heads.append(Head(path.name.partition("-")[2], kind, Slot(step, exchange), digest))
                file.seek(length, os.SEEK_CUR)
        yield from reversed(heads)


def _next_fields(file: BinaryIO, size: int) -> tuple[int, int, int, int, Digest] | None:
    """Read a head. None if it is damaged, or its record ends beyond `size`."""
    fields = file.read(_FIELDS.size)
    if len(fields) < _FIELDS.size or file.read(_CHECKSUM_BYTES) != _checksum(fields):
        return None
    kind, step, exchange, length, digest = _FIELDS.unpack(fields)
    return (kind, step, exchange, length, digest) if length <= size - file.tell() else None


def _read(path: Path, place: _Place, digest: Digest | None) -> NDArray[np.uint8]:
    """Without a digest, only the length is checked."""
    with disk_errors(path):
        if place.length < LARGE_BYTES:
            data = np.fromfile(path, np.uint8, place.length, offset=place.offset)
        else:
            with path.open("rb") as file:
                is_whole = place.offset + place.length <= os.fstat(file.fileno()).st_size
                data = scratch.mapped(file, place.offset, place.length) if is_whole else np.empty(0, np.uint8)
    if len(data) != place.length or (digest is not None and digest_of_parts([data]) != digest):
        raise DiskError(f"{path}: the disk has changed it", remedy="check the disk, and start the node again")
    return data


def _checksum(fields: bytes) -> bytes:
    return zlib.crc32(fields).to_bytes(_CHECKSUM_BYTES)
