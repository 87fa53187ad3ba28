"""Names the last record of an unflushed file, in memory that outlasts the process and does not depend on the disk.

A volume that drops out and returns loses such records without a reboot, and what is left looks whole. Where the system
has no shared memory, or a container got a new one, there is no witness, and a crash counts as a power cut.
"""

import os
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

import blake3

_MEMORY = Path("/dev/shm")


class Witness:
    """The witness of the file with this token. Other users cannot guess its name."""

    def __init__(self, token: bytes) -> None:
        self._path = _MEMORY / f"p2pnode-{token.hex()}"
        self._fd: int | None = None

    def begin(self) -> None:
        """Take the memory, if there is any. Later writes need no more."""
        try:
            self._fd = os.open(self._path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
            self.note(b"")
        except OSError:
            self.close()
            self.remove()

    def note(self, record: bytes) -> None:
        """Remember the last record, before anything relies on it."""
        if self._fd is not None:
            os.pwrite(self._fd, blake3.blake3(record).digest(), 0)

    def confirms(self, records: Iterable[bytes]) -> bool:
        """Whether the last record is among these."""
        try:
            if self._path.lstat().st_uid != os.geteuid():
                return False
            last = self._path.read_bytes()
        except OSError:
            return False
        return any(blake3.blake3(record).digest() == last for record in records)

    def close(self) -> None:
        if self._fd is not None:
            os.close(self._fd)
            self._fd = None

    def remove(self) -> None:
        with suppress(OSError):
            self._path.unlink()
