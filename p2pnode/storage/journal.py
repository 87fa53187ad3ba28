"""A journal is an append-only file of records that survives a crash. Each record has a length and a checksum.

After a crash, the file may end in an incomplete record. `append` had not returned, so the node never relied on this
record, and the journal cuts it off. The same holds for a tail of zeros that begins at a sector's start, because a file
system may keep a file's new length without its new bytes. Every record ends in a byte that is not zero, so a complete
record is never mistaken for such a tail.

Any other damage means that the disk lost a record on which the node relied, and the journal raises JournalCorrupt. The
length has its own checksum, so that a damaged length cannot make complete records look incomplete.
"""

import os
import stat
import struct
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import blake3

from p2pnode.errors import JournalCorrupt, JournalError, JournalMissing, disk_errors
from p2pnode.system.files import flush, replace_file, write_all

RECORD_BYTES_MAX = 4096
"""One record of a journal may have at most this many bytes."""

SECTOR_BYTES = 512
"""A disk writes a sector of this many bytes either completely or not at all."""

_LENGTH = struct.Struct(">I")
_HEAD = struct.Struct(f">{_LENGTH.size}s4s8s")
"""The header before each record holds the record's length, a checksum of the length, and a checksum of the record."""
_END = b"\xff"
"""This byte follows each record, so that no complete record ends in zeros, as a write that a crash cut short may."""


def lost_signatures(kind: type[JournalError], cause: str) -> JournalError:
    """Return the error for a missing or damaged file without which the node cannot know what it has signed."""
    return kind(
        f"{cause}. This node cannot know what it signed, so it must not sign again under this key",
        remedy="give it a new key and a new place in a new genesis; or restore the file as it was when the node last "
        "stopped, never an older one",
    )


class RecordFile:
    """This is the base class of files of records. After one write has failed, such a file refuses further writes."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._failed = False

    @contextmanager
    def _once(self) -> Iterator[None]:
        """Guard the write in the block: raise DiskError if it fails, and JournalError if an earlier write has failed.

        A failed write must not be repeated. The file may end in half a record, and a second fsync may succeed although
        the system has dropped the data of the first.
        """
        if self._failed:
            raise JournalError(f"{self.path}: an earlier write failed", remedy="start the node again")
        # The flag is set before the write, so that any exception leaves it set.
        self._failed = True
        with disk_errors(self.path):
            yield
        self._failed = False


class Journal(RecordFile):
    """A Journal is an open file of records, to which a node appends durably.

    The constructor reads an existing file, and replaces it by a durable copy, without a last record that a crash left
    incomplete. So only the process that holds the home's lock may open a journal. Others call `read_records`.

    Attributes:
        records: the records that the file had when it was opened, the oldest first. Later writes do not change this
            list.

    Raises:
        JournalMissing: the file does not exist.
        JournalCorrupt: a record that was written completely is damaged.
        DiskError: the file cannot be read or written.
    """

    def __init__(self, path: Path) -> None:
        super().__init__(path)
        self._frames: dict[bytes, bytes] = {}
        """The frames of the last rewrite, by their records. A fast node keeps most of them in the next one."""
        with disk_errors(path):
            data = _content(path)
            self.records, sound = parse(data, path)
            # A kill or a failed flush may have left records, or the file's name, that are readable but not durable.
            # Another flush may skip them, so they are written again. The incomplete record must go, or it would look
            # like damage once another record follows it.
            self._fd = self._replaced(data[:sound])

    @staticmethod
    def make(path: Path, records: Iterable[bytes] = ()) -> None:
        """Write a journal file with these records to `path`, atomically and durably. It replaces any file there."""
        replace_file(path, lambda fd: write_all(fd, b"".join(map(frame, records))))

    def append(self, records: Iterable[bytes]) -> None:
        """Append the records to the file, and return only when the disk has stored them."""
        with self._once():
            write_all(self._fd, b"".join(map(frame, records)))
            flush(self._fd, metadata=False)

    def rewrite(self, records: Iterable[bytes]) -> None:
        """Replace all records of the file by these, durably. A crash leaves either all old records or all new ones."""
        with self._once():
            framed = [(record, self._frames.get(record) or frame(record)) for record in records]
            self._frames = dict(framed)
            # The old descriptor still refers to the replaced file, where appended records would be lost.
            old, self._fd = self._fd, self._replaced(b"".join(one for _, one in framed))
            os.close(old)

    def close(self) -> None:
        os.close(self._fd)

    def _replaced(self, content: bytes) -> int:
        """Replace the file atomically and durably, and return a descriptor for appending to the new one.

        The new file has the mode of the old one, and also its group and owner as far as this user may give them.
        """
        old = self.path.stat()

        def write(fd: int) -> None:
            with suppress(OSError):
                os.fchown(fd, -1, old.st_gid)
                os.fchown(fd, old.st_uid, -1)
            os.fchmod(fd, stat.S_IMODE(old.st_mode))
            write_all(fd, content)

        replace_file(self.path.resolve(), write)  # A link to another disk stays one.
        return os.open(self.path, os.O_RDWR | os.O_APPEND)


def read_records(path: Path) -> list[bytes]:
    """Return the complete records of a journal file, the oldest first, without changing the file.

    Raises:
        JournalMissing: the file does not exist.
        JournalCorrupt: a record that was written completely is damaged.
        DiskError: the file cannot be read.
    """
    with disk_errors(path):
        return parse(_content(path), path)[0]


def _content(path: Path) -> bytes:
    try:
        return path.read_bytes()
    except FileNotFoundError as error:
        raise lost_signatures(JournalMissing, f"{path}: there is none") from error


def frame(record: bytes) -> bytes:
    """Return a record as a journal file stores it: its length and two checksums, the record, and an end mark."""
    assert len(record) <= RECORD_BYTES_MAX
    length = _LENGTH.pack(len(record))
    return _HEAD.pack(length, _checksum(length, 4), _checksum(record, 8)) + record + _END


def _checksum(data: bytes, length: int) -> bytes:
    return blake3.blake3(data).digest(length=length)


def parse(data: bytes, path: Path) -> tuple[list[bytes], int]:
    """Split the content of a journal file into records. Return the complete records, and how many bytes they fill.

    An incomplete last record, as a crash leaves it, is ignored. `path` only names the file in an error.

    Raises:
        JournalCorrupt: the data are damaged in a way that an interrupted write cannot explain.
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
        # The length has passed its checksum, so a record that ends beyond the file was never written completely.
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
    """Return whether the invalid bytes data[begin:end] can be explained by a write that never reached the disk.

    That is so if the file has only zeros from `begin` on, or from the start of a sector before `end` on.
    """
    zeros = len(data.rstrip(b"\0"))
    sector = -(-zeros // SECTOR_BYTES) * SECTOR_BYTES
    return zeros <= begin or sector < end


def _corrupt(path: Path, position: int) -> JournalError:
    return lost_signatures(JournalCorrupt, f"{path}: the record at byte {position} is damaged")
