"""Vectors on disk that do not fit into memory, until the process ends."""

from collections.abc import Callable
from pathlib import Path
from tempfile import TemporaryFile
from typing import IO, Any

import numpy as np
from numpy.typing import NDArray

from p2pnode.protocols.header import Digest, Slot
from p2pnode.system.files import write_all


class SpillFile:
    """Vectors of one length and dtype, by digest, in a file without a name. They do not survive a crash.

    `refused` receives the reason when the disk first fails.
    """

    def __init__(self, folder: Path, array: "np.dtype[Any]", length: int, refused: Callable[[str], None]) -> None:
        self._folder = folder
        self._array = array
        self._length = length
        self._refused: Callable[[str], None] | None = refused
        self._file: IO[bytes] | None = None
        self._places: dict[Digest, tuple[Slot, int]] = {}
        """The latest slot of each vector, and its place in the file."""
        self._free: list[int] = []

    def __contains__(self, digest: Digest) -> bool:
        return digest in self._places

    def put(self, slot: Slot, digest: Digest, vector: NDArray[Any]) -> bool:
        """Write the vector of a slot. False if the disk fails."""
        if self.also_for(slot, digest):
            return True
        place = self._free.pop() if self._free else len(self._places)
        try:
            write_all(self._at(place).fileno(), vector.view(np.uint8).data)
        except OSError as error:
            self._free.append(place)
            if self._refused is not None:
                self._refused(f"{self._folder}: {error.strerror or error}")
                self._refused = None
            return False
        self._places[digest] = slot, place
        return True

    def also_for(self, slot: Slot, digest: Digest) -> bool:
        """Keep a vector for this slot too, if it is here."""
        if digest not in self._places:
            return False
        latest, place = self._places[digest]
        self._places[digest] = max(slot, latest), place
        return True

    def get(self, digest: Digest) -> NDArray[Any] | None:
        """Read a vector. The caller must check it: the disk may have lost some of it."""
        if digest not in self._places:
            return None
        try:
            return np.fromfile(self._at(self._places[digest][1]), self._array, self._length)
        except OSError:
            return None

    def forget(self, before: Slot) -> None:
        """Forget vectors of slots before this one, and reuse their places."""
        self._free += [place for slot, place in self._places.values() if slot < before]
        self._places = {digest: kept for digest, kept in self._places.items() if kept[0] >= before}

    def _at(self, place: int) -> IO[bytes]:
        if self._file is None:
            self._file = TemporaryFile(buffering=0, dir=self._folder)  # noqa: SIM115  open until the process ends
        self._file.seek(place * self._length * self._array.itemsize)
        return self._file
