"""Defines the *codes* that carry a vector as its difference from a base, and decodes them.

The codes are the blocks of an integer codec, followed by float32 numbers. That codec never uses its code 0. Here, each
code 0 stands for the next of these numbers, which replaces the base's value. Any other code is added to the base.

A code times its scale is exact, so decoding is a single rounded addition, and gives the same bits on every machine.
"""

from collections.abc import Iterator

import blake3
import numpy as np
from numpy.typing import NDArray

from p2pnode.arrays.vectors import Vector
from p2pnode.protocols.header import Digest
from p2pnode.updates.codecs import CODECS
from p2pnode.updates.codecs.codec import Bytes
from p2pnode.updates.codecs.integers import Integers
from p2pnode.updates.decoding import Decoder
from p2pnode.updates.kernels import BLOCK, chunks, ieee_arithmetic, padded

PIECE = 2**16
"""So many numbers pass through all operations at once, while they are in the processor's cache."""


class DifferenceFormat:
    """The codes of one model's vectors. It owns working memory, so each thread needs its own.

    Attributes:
        nbytes: The size of the blocks. Each exact number adds four bytes.
    """

    def __init__(self, codec: str, length: int) -> None:
        integers = CODECS[codec]
        assert isinstance(integers, Integers)
        self._codec, self._length = integers, length
        self.nbytes = self._offset(length)
        self._decoder = Decoder(integers, 1)
        self._numbers = np.empty(min(PIECE, padded(length)), np.float32)

    def pieces(self, codes: Bytes) -> Iterator[tuple[slice, Bytes]]:
        """Yields the place of each piece of a vector, with a view of its blocks."""
        for piece in chunks(self._length, PIECE):
            yield piece, codes[self._offset(piece.start) : self._offset(piece.stop)]

    def round(self, difference: Vector, base: Vector, blocks: Bytes, out: Vector) -> None:
        """Encodes a piece's difference, which is padded to whole blocks, and writes to `out` what a peer decodes."""
        self._codec.encode(difference, blocks)
        self._add(blocks, base, out)

    def mark_exact(self, blocks: Bytes, places: NDArray[np.intp]) -> None:
        """Marks these places of a piece. The caller must append their numbers to the codes, in the same order."""
        self._codec.set_spare(blocks, places)

    def has_valid_blocks(self, codes: Bytes) -> bool:
        return len(codes) >= self.nbytes and self._codec.is_valid(codes[: self.nbytes])

    def decode(self, codes: Bytes, base: Vector, digest: Digest, out: Vector | None = None) -> Vector | None:
        """Returns the vector that a peer's codes make of a finite base. It is finite too, and has this digest.

        It returns None if the codes are malformed, or give another vector. `out` is memory for the result.
        """
        if not self.has_valid_blocks(codes) or (len(codes) - self.nbytes) % 4:
            return None
        exact = codes[self.nbytes :].view("<f4")
        vector, hasher = np.empty_like(base) if out is None else out, blake3.blake3()
        with ieee_arithmetic():
            for piece, blocks in self.pieces(codes):
                self._add(blocks, base[piece], part := vector[piece])
                if len(places := self._codec.spare_places(blocks)):
                    values, exact = np.split(exact, [len(places)])
                    if len(values) < len(places) or places[-1] >= len(part) or not np.isfinite(values).all():
                        return None
                    part[places] = values
                hasher.update(part.view(np.uint8).data)
        return vector if not len(exact) and hasher.digest() == digest else None

    def _add(self, blocks: Bytes, base: Vector, out: Vector) -> None:
        self._decoder.decode([blocks], len(base), self._numbers[: padded(len(base))])
        np.add(base, self._numbers[: len(base)], out=out)

    def _offset(self, numbers: int) -> int:
        return padded(numbers) // BLOCK * self._codec.block_bytes
