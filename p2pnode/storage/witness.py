"""A witness lets a restarted node check that an unflushed file still has the last record that was written to it.

A volume that drops out and returns loses unflushed records without a reboot, and the rest of the file looks complete.
So the witness keeps a hash of the last record in shared memory, which outlasts the process and does not depend on the
disk. If the system has no shared memory, or a container got a new one, there is no witness. The node then treats a
crash as a power cut, and ignores the file.
"""

import os
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

import blake3

_MEMORY = Path("/dev/shm")


class Witness:
    """A Witness keeps the hash of the last record of an unflushed file in shared memory, where it survives a crash.

    Its name in shared memory contains the file's random `token`, so other users of the machine cannot guess the name.
    """

    def __init__(self, token: bytes) -> None:
        self._path = _MEMORY / f"p2pnode-{token.hex()}"
        self._fd: int | None = None

    def begin(self) -> None:
        """Create the witness in shared memory. If that fails, go on without a witness, and raise nothing.

        This allocates all the memory that the witness needs, so that a later write cannot run out of it.
        """
        try:
            # All users can write to this folder, so the witness must be a new file that only this user can change.
            self._fd = os.open(self._path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
            self.note(b"")
        except OSError:
            self.close()
            self.remove()

    def note(self, record: bytes) -> None:
        """Store the hash of the file's newest record in shared memory. Call this before relying on the record."""
        if self._fd is not None:
            os.pwrite(self._fd, blake3.blake3(record).digest(), 0)

    def confirms(self, records: Iterable[bytes]) -> bool:
        """Return whether `records` include the record whose hash was last stored in shared memory.

        Return False if the witness is missing, or belongs to another user.
        """
        try:
            # Another user could have put a false witness there, to vouch for a file that has lost records.
            if self._path.lstat().st_uid != os.geteuid():
                return False
            last = self._path.read_bytes()
        except OSError:
            return False
        return any(blake3.blake3(record).digest() == last for record in records)

    def close(self) -> None:
        """Stop writing to the witness, but leave it in shared memory for the next start of the node."""
        if self._fd is not None:
            os.close(self._fd)
            self._fd = None

    def remove(self) -> None:
        """Delete the witness from shared memory, if it is there."""
        with suppress(OSError):
            self._path.unlink()
