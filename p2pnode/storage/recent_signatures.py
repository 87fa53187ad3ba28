"""What a node signed for reserved steps, in a file that nobody flushes.

The kernel keeps what a process wrote, so a killed process loses no record. After a power cut any of them may be
missing, and the file counts for nothing, whatever the disk kept of it. The same holds if it lacks the record
that its `Witness` names.
"""

import os
import secrets
from collections.abc import Iterable, Sequence
from pathlib import Path

from p2pnode.errors import JournalError, disk_errors
from p2pnode.storage.journal import RecordFile, frame, parse
from p2pnode.storage.witness import Witness
from p2pnode.system.files import replace_file, write_all

TOKEN_BYTES = 16

_BOOT_ID = Path("/proc/sys/kernel/random/boot_id")


def boot_id() -> bytes:
    """A name of the system's current run. Where there is none, each call returns another: a restart then counts as a
    power cut."""
    try:
        return _BOOT_ID.read_bytes().strip()
    except OSError:
        return secrets.token_bytes(TOKEN_BYTES)


class RecentSignatures(RecordFile):
    """The file of one process. `token` names it in the journal, so that no other file is taken for it.

    Raises:
        DiskError: if the file cannot be written.
        JournalError: after a failed write.
    """

    def __init__(self, path: Path, token: bytes) -> None:
        super().__init__(path)
        self._head = token + boot_id()
        self._fd = self._replaced([])
        self._witness = Witness(token)
        self._witness.begin()
        self._witness.note(self._head)

    def append(self, record: bytes) -> None:
        with self._once():
            write_all(self._fd, frame(record))
            self._witness.note(record)

    def restart(self, records: Sequence[bytes]) -> None:
        """Keep only these last records. A process that is killed meanwhile leaves the old ones or the new ones."""
        with self._once():
            self._witness.note(records[-1] if records else self._head)
            old, self._fd = self._fd, self._replaced(records)
            os.close(old)

    def close(self) -> None:
        os.close(self._fd)
        self._witness.close()

    def _replaced(self, records: Iterable[bytes]) -> int:
        """A descriptor of the new file."""
        content = b"".join(map(frame, (self._head, *records)))
        replace_file(self.path, lambda fd: write_all(fd, content), durable=False)
        with disk_errors(self.path):
            return os.open(self.path, os.O_WRONLY | os.O_APPEND)


def read_recent(path: Path, token: bytes) -> list[bytes] | None:
    """All records of the file with this token; None if any may be missing."""
    try:
        data = path.read_bytes()
        records, sound = parse(data, path)
    except (OSError, JournalError):
        return None
    whole = sound == len(data) and records[:1] == [token + boot_id()]
    return records[1:] if whole and Witness(token).confirms(records) else None


def release_recent(token: bytes) -> None:
    """Free the witness of the file with this token, once the journal no longer names it."""
    Witness(token).remove()
