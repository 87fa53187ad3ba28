"""An append-only file of records, each with its length and checksum.

After a crash, the file may end in an incomplete record. `append` had not returned, so the node never relied on it, and
the journal cuts it off. The same holds for a tail of zeros from a sector's start on: file systems may keep a file's new
length without its new bytes. Every record ends in a byte that is not zero, so it is never mistaken for such a tail.

Any other damage means that the disk lost a record that the node relied on: the journal then raises JournalCorrupt. The
length has its own checksum, so that a damaged length cannot make complete records look incomplete.
"""

import os
import struct
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path

import blake3

from p2pnode.errors import JournalCorrupt, JournalError, JournalMissing, disk_errors
from p2pnode.system.files import flush, replace_file, sync, write_all

RECORD_BYTES_MAX = 4096

SECTOR_BYTES = 512
"""Bytes that a disk writes atomically."""

_LENGTH = struct.Struct(">I")
_HEAD = struct.Struct(f">{_LENGTH.size}s4s8s")
_END = b"\xff"


def lost_signatures(kind: type[JournalError], cause: str) -> JournalError:
    """Return the error for a missing or damaged file without which the node cannot know what it has signed."""
    return kind(
        f"{cause}. This node cannot know what it signed, so it must not sign again under this key",
        remedy="give it a new key and a new place in a new genesis; or restore the file as it was when the node last "
        "stopped, never an older one",
    )


class RecordFile:
    """A file that takes no record after a failed write."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._failed = False

    @contextmanager
    def _once(self) -> Iterator[None]:
        """Refuse all writes after a failed one. The file may end in half a record, and a second fsync may succeed
        though the system dropped the data of the first."""
        if self._failed:
            raise JournalError(f"{self.path}: an earlier write failed", remedy="start the node again")
        self._failed = True
        with disk_errors(self.path):
            yield
        self._failed = False


class Journal(RecordFile):
    """Records on disk, in order.

    Raises:
        JournalMissing: if the file is missing.
        JournalCorrupt: if it lost a complete record.
        DiskError: if it cannot be read or written.
    """

    def __init__(self, path: Path) -> None:
        super().__init__(path)
        with disk_errors(path):
            data = _content(path)
            self.records, sound = parse(data, path)
            self._fd = os.open(path, os.O_RDWR | os.O_APPEND)
            if sound < len(data):
                os.ftruncate(self._fd, sound)
            # A killed process may have left records, or the file's name, that are readable but not durable.
            flush(self._fd)
            sync(path.parent)

    @staticmethod
    def make(path: Path, records: Iterable[bytes] = ()) -> None:
        """Make `path` a journal of these records, atomically and durably."""
        replace_file(path, lambda fd: write_all(fd, b"".join(map(frame, records))))

    def append(self, records: Iterable[bytes]) -> None:
        """Add records durably."""
        with self._once():
            write_all(self._fd, b"".join(map(frame, records)))
            flush(self._fd, metadata=False)

    def rewrite(self, records: Iterable[bytes]) -> None:
        """Replace all records, atomically and durably."""
        with self._once():
            self.make(self.path, records)
            old, self._fd = self._fd, os.open(self.path, os.O_RDWR | os.O_APPEND)
            os.close(old)

    def close(self) -> None:
        os.close(self._fd)


def read_records(path: Path) -> list[bytes]:
    """The records of a journal, which stays as it is. Raises as `Journal`."""
    with disk_errors(path):
        return parse(_content(path), path)[0]


def _content(path: Path) -> bytes:
    try:
        return path.read_bytes()
    except FileNotFoundError as error:
        raise lost_signatures(JournalMissing, f"{path}: there is none") from error


def frame(record: bytes) -> bytes:
    """The bytes of a record in a file."""
    assert len(record) <= RECORD_BYTES_MAX
    length = _LENGTH.pack(len(record))
    return _HEAD.pack(length, _checksum(length, 4), _checksum(record, 8)) + record + _END


def _checksum(data: bytes, length: int) -> bytes:
    return blake3.blake3(data).digest(length=length)


def parse(data: bytes, path: Path) -> tuple[list[bytes], int]:
    """The records in a file's content, and the bytes that they fill.

    Raises:
        JournalCorrupt: if the rest is not what a crash leaves of a record.
    """
    records: list[bytes] = []
    position = 0
    while position + _HEAD.size <= len(data):
        length, length_checksum, checksum = _HEAD.unpack_from(data, position)
        begin = position + _HEAD.size
        if _checksum(length, 4) != length_checksum:
            if _unwritten(data, position, begin):
                break
            raise _corrupt(path, position)
        end = begin + _LENGTH.unpack(length)[0] + len(_END)
        if end > len(data):
            break
        record, mark = data[begin : end - len(_END)], data[end - len(_END) : end]
        if _checksum(record, 8) != checksum or mark != _END:
            if _unwritten(data, position, end):
                break
            raise _corrupt(path, position)
        records.append(record)
        position = end
    return records, position


def _unwritten(data: bytes, begin: int, end: int) -> bool:
    """Whether data[begin:end] ends in a tail of zeros that starts at `begin` or at a sector, and goes on to the end."""
    zeros = len(data.rstrip(b"\0"))
    sector = -(-zeros // SECTOR_BYTES) * SECTOR_BYTES
    return zeros <= begin or sector < end


def _corrupt(path: Path, position: int) -> JournalError:
    return lost_signatures(JournalCorrupt, f"{path}: the record at byte {position} is damaged")
