"""This module records a node's latest signed statements in a file that is never flushed, so that signing is fast.

The file serves reserved steps only: those for which the journal already says that the node may have signed anything
(see `p2pnode.storage.signer`).

The kernel keeps what a process wrote, so a killed process loses no record. After a power cut any record may be missing,
so the node ignores the whole file, whatever the disk kept of it. The node also ignores the file if it lacks the last
record, whose hash a `Witness` keeps in shared memory.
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
"""The random token that ties a file of recent signatures to the journal has this many bytes."""

_BOOT_ID = Path("/proc/sys/kernel/random/boot_id")


def boot_id() -> bytes:
    """Return an identifier that changes whenever the operating system boots.

    If the system offers none, each call returns new random bytes. Every crash of a node then counts as a power cut,
    which is the safe assumption.
    """
    try:
        return _BOOT_ID.read_bytes().strip()
    except OSError:
        return secrets.token_bytes(TOKEN_BYTES)


class RecentSignatures(RecordFile):
    """This is the unflushed file in which one process of a node records the statements that it signed last.

    The constructor replaces any file at `path`. The new file begins with `token`, which the journal stores too, so that
    the file of another process is never taken for this one.

    Raises:
        DiskError: the file cannot be written.
        JournalError: a method is called after a write has failed.
    """

    def __init__(self, path: Path, token: bytes) -> None:
        super().__init__(path)
        # The boot id lets a reader see whether the system has restarted, and so may have lost unflushed records.
        self._head = token + boot_id()
        self._fd = self._replaced([])
        self._witness = Witness(token)
        self._witness.begin()
        self._witness.note(self._head)

    def append(self, record: bytes) -> None:
        """Append a record to the file without waiting for the disk, and note its hash in shared memory."""
        with self._once():
            write_all(self._fd, frame(record))
            self._witness.note(record)

    def restart(self, records: Sequence[bytes]) -> None:
        """Replace the file by one that has only `records`, which must be the records that were appended last.

        A process that is killed meanwhile leaves either the old file or the new one.
        """
        with self._once():
            # Both the old file and the new one have this record, so the witness confirms whichever a crash leaves.
            self._witness.note(records[-1] if records else self._head)
            old, self._fd = self._fd, self._replaced(records)
            os.close(old)

    def close(self) -> None:
        os.close(self._fd)
        self._witness.close()

    def _replaced(self, records: Iterable[bytes]) -> int:
        """Replace the file by one with the header and these records, and return a descriptor for appending to it."""
        content = b"".join(map(frame, (self._head, *records)))
        replace_file(self.path, lambda fd: write_all(fd, content), durable=False)
        with disk_errors(self.path):
            return os.open(self.path, os.O_WRONLY | os.O_APPEND)


def read_recent(path: Path, token: bytes) -> list[bytes] | None:
    """Return the records of signed statements that a crashed process left in its unflushed file.

    Return None if any record may be missing: the file is unreadable or damaged, it has another token, the system has
    booted since, or the witness in shared memory does not confirm that the file has the last record.
    """
    try:
        data = path.read_bytes()
        records, sound = parse(data, path)
    except OSError, JournalError:
        return None
    # Unlike a journal, this file counts only if all of it is sound: the node sent its signatures without a flush, so it
    # may have relied on a record that is now incomplete.
    whole = sound == len(data) and records[:1] == [token + boot_id()]
    return records[1:] if whole and Witness(token).confirms(records) else None


def release_recent(token: bytes) -> None:
    """Delete the shared memory that vouches for the file of recent signatures with this token.

    Call this only when the journal no longer names the token. Without this memory, a starting node ignores the file.
    """
    Witness(token).remove()
