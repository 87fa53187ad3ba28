"""Keeps the updates and votes of recent rounds on disk, in a few files to which records are only appended.

A record consists of a head and its data. The head has its own checksum, and names the digest of the data. The log drops
every record that a crash or the disk has damaged. That is safe: the peers have the updates, and a member notices lost
votes by comparing with its signer's journal.

A file is named after its first step, and holds all records of its steps. In format 1, that step is a multiple of
`FILE_STEPS`. Since format 2, a step with many bytes has its own file, so that forgetting the step frees the disk at
once.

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
from p2pnode.legacy.formats import Format
from p2pnode.protocols.header import DIGEST_BYTES, Digest, Slot
from p2pnode.storage.journal import RecordFile
from p2pnode.system.files import exists, flush, make_folder, sync, uncache, write_again, write_all

FORMAT = Format("rounds", 2)

FILE_STEPS = 8
"""The most steps whose records share one file of the log. Steps share files because a new file costs a second flush."""

SHARED_BYTES_MAX = 2**20
"""The size, in bytes, from which a file of the log takes no records of a further step."""

LARGE_BYTES = 16 * 2**20
"""The size, in bytes, from which a record leaves the memory once it is written, and is later mapped from its file.

Smaller records stay in memory during their round, because reading them back costs more time than their memory is worth.
"""

_FIELDS = struct.Struct(f">BQBQ{DIGEST_BYTES}s")
"""The binary layout of a record's head: its kind, step, exchange, and the length and digest of its data."""
_CHECKSUM_BYTES = 4
_NAME = re.compile("([0-9]{20})-([0-9a-f]{64})")
_MARK = FORMAT.mark + b"\n"


class Forgotten(LookupError):
    """The error that the log does not have the requested record, because it has dropped the records of that round."""


class Record(NamedTuple):
    """One entry of the log of rounds, such as an update or the node's votes.

    Attributes:
        kind: a number from 0 to 255 by which the caller marks the type of the data. The log does not interpret it.
        slot: the round to which the record belongs.
        digest: the digest of `data`.
        data: the bytes to store.
    """

    kind: int
    slot: Slot
    digest: Digest
    data: NDArray[np.uint8]


class Head(NamedTuple):
    """The description of one record in the log of rounds, without the record's data.

    Attributes:
        network: the hash of the record's network, in hexadecimal digits.
        kind: the number by which the writer marked the type of the data.
        slot: the round to which the record belongs.
        digest: the digest of the record's data.
    """

    network: str
    kind: int
    slot: Slot
    digest: Digest


@dataclass(slots=True)
class _File:
    size: int = 0
    steps: set[int] = field(default_factory=set)


class _Place(NamedTuple):
    """The location of a record's data on disk: its file, and its offset and length in bytes."""

    first: int
    """The first step of the file that holds the record. The file is named after this step."""
    offset: int
    length: int


class RoundLog(RecordFile):
    """The append-only log in which a node keeps the updates and votes of recent rounds, so that they survive a crash.

    Call `recover` first. Any thread may then call the other methods. `add`, `release` and `read` never wait for a
    write.

    Args:
        path: the folder of the log's files.
        network: the hash of the network whose records the log holds.
        unusable: a function that is called with the file and the reason for each damaged record that `recover` skips.
        keeps: the hexadecimal hash of another network whose files `recover` leaves until the first `forget`.

    Raises:
        DiskError: if the disk fails in any method.
    """

    def __init__(
        self,
        path: Path,
        network: bytes,
        unusable: Callable[[Path, str], None] = lambda path, why: None,
        keeps: str | None = None,
    ) -> None:
        super().__init__(path)
        self._network = network.hex()
        self._unusable = unusable
        self._keeps = keeps
        self._kept: list[Path] = []
        self._unwritten: deque[Record] = deque()
        self._writing = threading.Lock()
        """This lock guards the log's files, their table `_files`, and the limit on their size."""
        self._files: dict[int, _File] = {}
        self._bytes_max = self._needed = 0
        self._tables = threading.Lock()
        """This lock guards `_in_memory`, `_places` and `_checked`.

        It is never held during I/O, so readers do not wait.
        """
        self._in_memory: dict[tuple[Slot, Digest], NDArray[np.uint8]] = {}
        self._places: dict[tuple[Slot, Digest], _Place] = {}
        self._checked: set[tuple[Slot, Digest]] = set()
        """The large records whose digests `read` has verified since the last `release`.

        `read` does not hash them again, because a round with secure aggregation reads each update three times.
        """

    def recover(self) -> Iterator[Record]:
        """Reads the log's files at a start, and yields each undamaged record.

        A round's records come in the order in which they were written. Each is durable, because the method writes its
        file again first. It also cuts off the incomplete end of a file, and deletes the files of other networks.

        Raises:
            NewerFormat: if a later release wrote one of the files.
        """
        if not exists(self.path):
            return
        make_folder(self.path)
        with disk_errors(self.path):
            for path in sorted(self.path.glob("*")):
                if (name := _NAME.fullmatch(path.name)) is None:
                    continue
                if name[2] != self._network:
                    if name[2] == self._keeps:
                        self._kept.append(path)
                    else:
                        path.unlink()
                    continue
                # A kill or a failed flush may have left records that are readable but not durable.
                write_again(path)
                with path.open("rb") as file:
                    yield from self._scan(file, path, int(name[1]))

    @property
    def dirty(self) -> bool:
        """Returns whether added records still wait to be written.

        If so, the node must call `flush` before it sends anything.
        """
        return bool(self._unwritten)

    def add(self, record: Record) -> None:
        """Queues a record for writing. `read` finds the record at once, but only the next `flush` makes it durable."""
        with self._tables:
            self._in_memory[record.slot, record.digest] = record.data
        self._unwritten.append(record)

    def flush(self) -> None:
        """Writes all records that were added before this call to disk, and returns once they are durable."""
        with self._writing, self._once():
            records = [self._unwritten.popleft() for _ in range(len(self._unwritten))]
            self._make_room(sum(len(record.data) for record in records))
            steps: dict[int, list[Record]] = {}
            for record in records:
                steps.setdefault(record.slot.step, []).append(record)
            for step, of_step in steps.items():
                self._append(self._file_for(step), of_step)

    def read(self, slot: Slot, digest: Digest) -> NDArray[np.uint8]:
        """Returns the data of the record with this slot and digest, from memory or from disk.

        Data from disk are checked against the digest. A large record is checked only once between two calls of
        `release`. It is mapped into memory by `scratch.mapped`, so using the array may wait for the disk, and its file
        takes space as long as the array lives.

        Raises:
            Forgotten: if the log lacks the record. `forget` or `limit` may have dropped it, even during this call.
            DiskError: if the file cannot be read, or its bytes have changed.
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
        # NumPy raises ValueError for an offset beyond the end of the file.
        except DiskError, ValueError:
            with self._tables:
                # If another thread has dropped the record meanwhile, the failed read does not mean a damaged disk.
                if self._places.get((slot, digest)) is not place:
                    raise Forgotten(slot) from None
            raise
        with self._tables:
            # If the record was dropped during the read, the bytes may come from a new file of the same name.
            if (slot, digest) not in self._places:
                raise Forgotten(slot)
            if place.length >= LARGE_BYTES:
                self._checked.add((slot, digest))
        return data

    def is_in_memory(self, slot: Slot, digest: Digest) -> bool:
        """Returns whether `read` is sure to find this record in memory, without the disk, until the next `release`.

        It is False for every large record, because such a record leaves the memory whenever another thread writes it.
        """
        data = self._in_memory.get((slot, digest))
        return data is not None and len(data) < LARGE_BYTES

    def release(self, before: Slot) -> None:
        """Frees the memory of the records of rounds earlier than `before`.

        They stay on disk, where `read` finds them.
        """
        with self._tables:
            self._checked.clear()
            held = self._in_memory.items()
            # A record without a place is not written yet, so memory holds its only copy.
            self._in_memory = {key: data for key, data in held if key[0] >= before or key not in self._places}

    def forget(self, step: int) -> None:
        """Drops the records of all steps before `step`, and deletes the files that hold only such records."""
        with self._writing, disk_errors(self.path):
            self._forget(step)
            while self._kept:
                self._kept.pop().unlink(missing_ok=True)

    def limit(self, nbytes: int, needed: int) -> None:
        """Limits the total size of the log's files to `nbytes` bytes, now and at each later `flush`.

        The log forgets its oldest steps to stay within the limit. It never forgets the step `needed` or a later one,
        even if the files then exceed the limit.
        """
        with self._writing, disk_errors(self.path):
            self._bytes_max, self._needed = nbytes, needed
            self._make_room(0)

    def _make_room(self, nbytes: int) -> None:
        """Deletes the oldest files until `nbytes` more bytes fit within the limit, or only needed steps remain."""
        for end in sorted(self._end(first) for first in self._files):
            # The limit never drops a needed step, because a restart applies the rounds since the last checkpoint again.
            if end > self._needed or nbytes + sum(file.size for file in self._files.values()) <= self._bytes_max:
                return
            self._forget(end)

    def _forget(self, step: int) -> None:
        # The tables change before the files are deleted, so that `read` can tell a forgotten record from damage.
        with self._tables:
            self._places = {key: place for key, place in self._places.items() if key[0].step >= step}
            self._in_memory = {key: data for key, data in self._in_memory.items() if key[0].step >= step}
        for first in [first for first in self._files if self._end(first) <= step]:
            self._path(first).unlink(missing_ok=True)
            del self._files[first]

    def _end(self, first: int) -> int:
        """Returns the step that follows the last step in the file whose first step is `first`."""
        return max(self._files[first].steps, default=first) + 1

    def _file_for(self, step: int) -> int:
        """Chooses the file for the records of `step`, and returns that file's first step.

        The file may not exist yet.
        """
        for first, file in self._files.items():
            if step in file.steps:
                return first
        latest = max((first for first in self._files if step - step % FILE_STEPS <= first <= step), default=None)
        return latest if latest is not None and self._files[latest].size < SHARED_BYTES_MAX else step

    def _append(self, first: int, records: list[Record]) -> None:
        """Appends records to the file whose first step is `first`, and makes them durable.

        It creates the file if it is missing.
        """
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
            if SHARED_BYTES_MAX <= max(len(record.data) for record in records) < LARGE_BYTES:
                uncache(fd, before)  # The round reads these records from memory.
        finally:
            os.close(fd)
        # A new file survives a crash only once its entry in the folder is durable, too.
        if not before:
            sync(self.path)

    def _scan(self, file: BinaryIO, path: Path, first: int) -> Iterator[Record]:
        """Yields the undamaged records of one file of the log, and notes where each lies.

        It reports and skips a record with damaged data. It truncates the file at the first record whose head is damaged
        or whose data are incomplete, because the start of the next record is then unknown.
        """
        size, mark = path.stat().st_size, file.readline(2 * len(_MARK))
        FORMAT.refuse_newer_mark(mark, path)
        is_known = mark == _MARK or FORMAT.is_earlier_mark(mark[:-1])
        found = self._files[first] = _File(len(mark) if is_known else 0)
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
        if found.size < size:
            os.truncate(path, found.size)
            sync(path)

    def _path(self, first: int) -> Path:
        return self.path / f"{first:020}-{self._network}"


def log_files(folder: Path) -> list[Path]:
    """Returns the paths of the log's files in this folder, in the order of their first steps."""
    return sorted(path for path in folder.glob("*") if _NAME.fullmatch(path.name))


def read_heads(folder: Path) -> Iterator[Head]:
    """Yields the description of each complete record of the log in this folder, the latest first, without its data.

    It changes no file, so it is safe to call while the log's node runs.
    """
    for path in reversed(log_files(folder)):
        yield from reversed([head for head, _ in _places_in(path)])


def read_records(folder: Path, kind: int) -> Iterator[tuple[str, Record]]:
    """Yields each undamaged record of this kind with its network's hash, the earliest first. It changes no file."""
    for path in log_files(folder):
        for head, place in _places_in(path):
            if head.kind == kind and digest_of(data := _read(path, place, None)) == head.digest:
                yield head.network, Record(kind, head.slot, head.digest, data)


def _places_in(path: Path) -> Iterator[tuple[Head, _Place]]:
    first, _, network = path.name.partition("-")
    # The running node may have deleted the file since it was listed.
    with suppress(FileNotFoundError), path.open("rb") as file:
        size = os.fstat(file.fileno()).st_size
        file.readline(2 * len(_MARK))
        while fields := _next_fields(file, size):
            kind, step, exchange, length, digest = fields
            yield Head(network, kind, Slot(step, exchange), digest), _Place(int(first), file.tell(), length)
            file.seek(length, os.SEEK_CUR)


def _next_fields(file: BinaryIO, size: int) -> tuple[int, int, int, int, Digest] | None:
    """Reads the head of the next record in a file, and returns its kind, step, exchange, length and digest.

    It returns None if the head is missing or damaged, or if the record would end beyond the file's `size` in bytes.
    """
    fields = file.read(_FIELDS.size)
    if len(fields) < _FIELDS.size or file.read(_CHECKSUM_BYTES) != _checksum(fields):
        return None
    kind, step, exchange, length, digest = _FIELDS.unpack(fields)
    return (kind, step, exchange, length, digest) if length <= size - file.tell() else None


def _read(path: Path, place: _Place, digest: Digest | None) -> NDArray[np.uint8]:
    """Reads a record's data from its place in a file, and raises DiskError if their length or digest is wrong.

    If `digest` is None, only the length is checked. A large record is mapped into memory, and not copied.
    """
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
