"""Defines the *codes* that carry a vector as its difference from a base, and decodes them.

The codes are the blocks of an integer codec, followed by float32 numbers. That codec never uses its code 0. Here, each
code 0 stands for the next of these numbers, which replaces the base's value. Any other code is added to the base.

A code times its scale is exact, so decoding is a single rounded addition, and gives the same bits on every machine.
"""

from collections.abc import Iterator

import blake3
import numpy as np
from llvmlite import ir

from p2pnode.aggregation.kernels.llvm import Kernel, Value, at, cached, type_index
from p2pnode.arrays.vectors import Vector
from p2pnode.protocols.header import Digest
from p2pnode.updates.codecs import CODECS
from p2pnode.updates.codecs.codec import Bytes
from p2pnode.updates.codecs.integers import Integers
from p2pnode.updates.kernels import BLOCK, SPAN, chunks, compiled, for_each, ieee_arithmetic, padded, run, whole_blocks


class DifferenceFormat:
    """The codes of one model's vectors.

    Attributes:
        nbytes: The size of the blocks. Each exact number adds four bytes.
    """

    def __init__(self, codec: str, length: int) -> None:
        integers = CODECS[codec]
        assert isinstance(integers, Integers)
        self.codec, self._length = integers, length
        self.nbytes = self._offset(length)
        self._kernel = _decoder(integers)

    def pieces(self, codes: Bytes, size: int) -> Iterator[tuple[slice, Bytes]]:
        """Yields each piece's place in a vector, and a view of its blocks. An incomplete block is a piece itself."""
        end = self._length // BLOCK * BLOCK
        for piece in (*chunks(end, size), slice(end, self._length)):
            if piece.start < piece.stop:
                yield piece, codes[self._offset(piece.start) : self._offset(piece.stop)]

    def has_valid_blocks(self, codes: Bytes) -> bool:
        return len(codes) >= self.nbytes and self.codec.is_valid(codes[: self.nbytes])

    def decode(self, codes: Bytes, base: Vector, digest: Digest, out: Vector | None = None) -> Vector | None:
        """Returns the vector that a peer's codes make of a finite base. It is finite too, and has this digest.

        It returns None if the codes are malformed, or give another vector. `out` is memory for the result.
        """
        if not self.has_valid_blocks(codes) or (len(codes) - self.nbytes) % 4:
            return None
        exact = codes[self.nbytes :].view("<f4")
        vector, hasher = np.empty_like(base) if out is None else out, blake3.blake3()
        assert base.nbytes == vector.nbytes == 4 * self._length
        for piece, blocks in self.pieces(codes, SPAN):
            has_spare = self._add(blocks, base[piece], part := vector[piece])
            if len(places := self.codec.spare_places(blocks, np.flatnonzero(has_spare))):
                values, exact = exact[: len(places)], exact[len(places) :]
                if len(values) < len(places) or places[-1] >= len(part) or not np.isfinite(values).all():
                    return None
                part[places] = values
            hasher.update(part.view(np.uint8).data)
        return vector if not len(exact) and hasher.digest() == digest else None

    def _add(self, blocks: Bytes, base: Vector, out: Vector) -> Bytes:
        """Writes the base plus the decoded blocks to `out`, and returns which blocks have the code 0."""
        sums, has_spare = whole_blocks(out), np.empty(padded(len(out)) // BLOCK, np.uint8)
        with ieee_arithmetic():
            run(self._kernel, len(sums), blocks, whole_blocks(base), sums, has_spare)
        if sums is not out:
            out[:] = sums[: len(out)]
        return has_spare

    def _offset(self, numbers: int) -> int:
        return padded(numbers) // BLOCK * self.codec.block_bytes


def write_sum(code: Value, codec: Integers, block: Value, base: Value, out: Value) -> None:
    """Emits code that adds a decoded block to its base. Sender and receiver share it, and so get the same bits."""
    codec.write_decode(code, out, block)
    terms = (code.load(one, typ=ir.VectorType(ir.FloatType(), BLOCK), align=1) for one in (base, out))
    code.store(code.fadd(*terms), out, align=1)


@cached
def _decoder(codec: Integers) -> Kernel:
    def write(code: Value, _: Value, length: Value, data: Value, base: Value, out: Value, has_spare: Value) -> None:
        def decode(position: Value) -> None:
            block = codec.block_at(code, data, position)
            write_sum(code, codec, block, *(at(code, one, position, ir.FloatType()) for one in (base, out)))
            flag = at(code, has_spare, code.udiv(position, type_index(BLOCK)), ir.IntType(8))
            code.store(codec.write_has_spare(code, block), flag)

        for_each(code, length, BLOCK, decode)

    return compiled(write, 4)
