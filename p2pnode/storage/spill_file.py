"""Keeps vectors that do not fit into memory in a temporary file, which lasts until the process ends."""

from collections.abc import Callable
from pathlib import Path
from tempfile import TemporaryFile
from typing import IO, Any

import numpy as np
from numpy.typing import NDArray

from p2pnode.protocols.header import Digest, Slot
from p2pnode.system.files import write_all


class SpillFile:
    """A temporary file that holds vectors which were evicted from memory, and finds them by their digests.

    All its vectors have one length and dtype. The file has no name, so the vectors do not survive a crash.

    Args:
        folder: the folder in which the file is created at the first write.
        array: the NumPy dtype of the vectors.
        length: the number of elements in each vector.
        refused: a function that is called once, with the reason, when a write first fails.
    """

    def __init__(self, folder: Path, array: np.dtype[Any], length: int, refused: Callable[[str], None]) -> None:
        self._folder = folder
        self._array = array
        self._length = length
        self._refused: Callable[[str], None] | None = refused
        self._file: IO[bytes] | None = None
        self._places: dict[Digest, tuple[Slot, int]] = {}
        """The latest slot that needs each vector, and the vector's index in the file, by the vector's digest."""
        self._free: list[int] = []

    def __contains__(self, digest: Digest) -> bool:
        return digest in self._places

    def put(self, slot: Slot, digest: Digest, vector: NDArray[Any]) -> bool:
        """Writes a slot's vector to the file, unless the file has it already. Returns False only if the write fails."""
        if self.also_for(slot, digest):
            return True
        # If no place is free, the vectors fill the file without gaps, so their number is the next index.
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
        """Marks a vector in the file as needed for this slot too, so that `forget` keeps it as long as that slot.

        It returns whether the file has the vector.
        """
        if digest not in self._places:
            return False
        latest, place = self._places[digest]
        self._places[digest] = max(slot, latest), place
        return True

    def get(self, digest: Digest) -> NDArray[Any] | None:
        """Reads the vector with this digest from the file. Returns None if the file lacks it, or if the read fails.

        The caller must check the result against the digest, because the disk may have lost some of its bytes.
        """
        if digest not in self._places:
            return None
        try:
            return np.fromfile(self._at(self._places[digest][1]), self._array, self._length)
        except OSError:
            return None

    def forget(self, before: Slot) -> None:
        """Forgets each vector whose latest slot is earlier than `before`. Later writes reuse its space in the file."""
        self._free += [place for slot, place in self._places.values() if slot < before]
        self._places = {digest: kept for digest, kept in self._places.items() if kept[0] >= before}

    def _at(self, place: int) -> IO[bytes]:
        """Returns the file, positioned at the vector with the index `place`. The first call creates the file."""
        if self._file is None:
            # The file stays open until the process ends, because closing it would delete it.
            self._file = TemporaryFile(buffering=0, dir=self._folder)  # noqa: SIM115
        self._file.seek(place * self._length * self._array.itemsize)
        return self._file
