"""Keeps the updates and votes of recent rounds on disk: a few files, to which records are only appended.

A record is a head with its own checksum, and bytes whose digest the head names. The log drops what a crash or the disk
has damaged. That is safe: peers have the updates, and a member notices lost votes by its signer's journal.
"""

import os
import re
import struct
import zlib
from collections import deque
from collections.abc import Iterator
from pathlib import Path
from typing import BinaryIO, NamedTuple

import numpy as np
from numpy.typing import NDArray

from p2pnode.errors import DiskError, disk_errors
from p2pnode.files import flush, make_folder, sync, write_all
from p2pnode.formats import Format
from p2pnode.protocols.header import DIGEST_BYTES, Digest, Slot
from p2pnode.storage.checkpoint import Unusable
from p2pnode.storage.journal import RecordFile
from p2pnode.vectors import digest_of

FORMAT = Format("rounds")

FILE_STEPS = 8
"""Steps whose records share a file."""

_FIELDS = struct.Struct(f">BQBQ{DIGEST_BYTES}s")
"""Kind, step, exchange, length, digest."""
_CHECKSUM_BYTES = 4
_NAME = re.compile("([0-9]{20})-([0-9a-f]{64})")
_MARK = b"p2pnode rounds %d\n" % FORMAT.version


class Record(NamedTuple):
    """Bytes of a round. The caller chooses `kind`, from 0 to 255."""

    kind: int
    slot: Slot
    digest: Digest
    data: NDArray[np.uint8]


class RoundLog(RecordFile):
    """The records of one network, in the folder `path`. Call `recover` first.

    One thread may add and release, a second one flush and forget, and any may read.

    Raises:
        DiskError: if the disk fails.
    """

    def __init__(self, path: Path, network: bytes, unusable: Unusable = lambda path, why: None) -> None:
        super().__init__(path)
        self._network = network.hex()
        self._unusable = unusable
        self._unwritten: deque[Record] = deque()
        self._in_memory: dict[tuple[Slot, Digest], NDArray[np.uint8]] = {}
        self._places: dict[tuple[Slot, Digest], tuple[int, int]] = {}
        """Offset and length of the bytes in their file."""

    def recover(self) -> Iterator[Record]:
        """All sound records, one at a time, those of a round in their order. Deletes the files of other networks.

        Raises:
            NewerFormat: if a later release wrote a file.
        """
        if not self.path.exists():
            return
        make_folder(self.path)
        with disk_errors(self.path):
            for path, step, network in self._files():
                if network != self._network:
                    path.unlink()
                    continue
                with path.open("r+b") as file:
                    yield from self._scan(file, path, step)
                    flush(file.fileno())  # a killed process may have left records that are not durable

    @property
    def dirty(self) -> bool:
        """Whether `flush` must be called before anything is sent."""
        return bool(self._unwritten)

    def add(self, record: Record) -> None:
        self._in_memory[record.slot, record.digest] = record.data
        self._unwritten.append(record)

    def flush(self) -> None:
        """Make the records durable that were added before the call."""
        files: dict[Path, list[Record]] = {}
        for _ in range(len(self._unwritten)):
            record = self._unwritten.popleft()
            files.setdefault(self._file(record.slot.step), []).append(record)
        with self._once():
            for path, records in files.items():
                self._append(path, records)

    def read(self, slot: Slot, digest: Digest) -> NDArray[np.uint8]:
        """The bytes of a record that was added or recovered, and not forgotten."""
        data = self._in_memory.get((slot, digest))
        if data is not None:
            return data
        path, (offset, length) = self._file(slot.step), self._places[slot, digest]
        with disk_errors(path):
            data = np.fromfile(path, np.uint8, length, offset=offset)
        if digest_of(data) != digest:
            raise DiskError(f"{path}: the disk has changed it. Remedy: check the disk, and start the node again")
        return data

    def release(self, before: Slot) -> None:
        """Keep the bytes of earlier rounds on disk only."""
        held = self._in_memory.items()
        self._in_memory = {key: data for key, data in held if key[0] >= before or key not in self._places}

    def forget(self, step: int) -> None:
        """Delete the files that have only earlier steps."""
        with disk_errors(self.path):
            for path, first, _ in self._files():
                if first + FILE_STEPS <= step:
                    path.unlink()
        kept = self._places.items()
        self._places = {key: place for key, place in kept if key[0].step >= step or key in self._in_memory}

    def _append(self, path: Path, records: list[Record]) -> None:
        if not self._places:
            make_folder(self.path)
        fd = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)
        try:
            end = size = os.lseek(fd, 0, os.SEEK_END)
            for kind, slot, digest, data in records:
                fields = _FIELDS.pack(kind, slot.step, slot.exchange, len(data), digest)
                head = (b"" if end else _MARK) + fields + _checksum(fields)
                write_all(fd, head)
                write_all(fd, data.data)
                self._places[slot, digest] = end + len(head), len(data)
                end += len(head) + len(data)
            flush(fd, metadata=False)
        finally:
            os.close(fd)
        if not size:
            sync(self.path)

    def _scan(self, file: BinaryIO, path: Path, first: int) -> Iterator[Record]:
        """Read a file, and cut it off before the first record whose end is unknown."""
        size, mark = path.stat().st_size, file.readline(2 * len(_MARK))
        FORMAT.refuse_newer_mark(mark, path)
        sound = len(mark) if mark == _MARK else 0
        while sound and len(fields := file.read(_FIELDS.size)) == _FIELDS.size:
            kind, step, exchange, length, digest = _FIELDS.unpack(fields)
            if file.read(_CHECKSUM_BYTES) != _checksum(fields) or length > size - file.tell():
                break
            data = np.fromfile(file, np.uint8, length)
            sound = file.tell()
            if digest_of(data) == digest and step - step % FILE_STEPS == first:
                self._places[Slot(step, exchange), digest] = sound - length, length
                yield Record(kind, Slot(step, exchange), digest, data)
            else:
                self._unusable(path, f"a record of step {step} is damaged")
        file.truncate(sound)

    def _file(self, step: int) -> Path:
        return self.path / f"{step - step % FILE_STEPS:020}-{self._network}"

    def _files(self) -> list[tuple[Path, int, str]]:
        named = ((path, _NAME.fullmatch(path.name)) for path in sorted(self.path.glob("*")))
        return [(path, int(name[1]), name[2]) for path, name in named if name]


def _checksum(fields: bytes) -> bytes:
    return zlib.crc32(fields).to_bytes(_CHECKSUM_BYTES)
