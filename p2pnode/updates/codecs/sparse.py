"""Implements the codec `sparse`, which needs less than one bit per number, for links that are far slower than the
computation.
"""

import numpy as np
from llvmlite import ir
from numpy.typing import NDArray

from p2pnode.aggregation.kernels.llvm import Value, at, load_at
from p2pnode.arrays.vectors import Vector
from p2pnode.updates.codecs.codec import MAGNITUDE_MAX, Bytes, Codec
from p2pnode.updates.kernels import BLOCK, chunks

_SCALE_MAX = int(np.float32(MAGNITUDE_MAX / BLOCK).view(np.uint32)) >> 16
_POSITION, _NEGATIVE = BLOCK - 1, BLOCK
_MAGNITUDE = 0x7FFF_FFFF

_BYTE, _SHORT, _WORD, _FLOAT = ir.IntType(8), ir.IntType(16), ir.IntType(32), ir.FloatType()


class LargestSigns(Codec):
    """A top-k codec: of each block of 128 numbers, it sends only the positions and signs of the `kept` largest in
    magnitude.

    An encoded block is a scale s ≥ 0 in bfloat16, followed by one byte for each kept number. The byte's lower seven
    bits are a position. The decoder adds s at that position, or −s if the byte's highest bit is set; these sums are
    exact.

    The encoder's scale is the mean magnitude of the kept numbers. Error feedback sends the other numbers in later
    rounds.

    The method follows SparseLoCo (arXiv 2603.08163): top-k within chunks, with error feedback and few bits per value.
    """

    def __init__(self, kept: int) -> None:
        self._kept = kept
        self._block = np.dtype([("scale", "<u2"), ("entries", np.uint8, kept)])
        self.block_bytes = self._block.itemsize

    def encode(self, values: Vector, out: Bytes) -> None:
        blocks, bits = out.view(self._block), values.view(np.uint32).reshape(-1, BLOCK)
        # The values are encoded in chunks, so that the temporary arrays stay in the CPU's cache.
        for chunk in chunks(len(values)):
            some = slice(chunk.start // BLOCK, chunk.stop // BLOCK)
            self._encode(bits[some], blocks[some])

    def _encode(self, bits: NDArray[np.uint32], blocks: NDArray[np.void]) -> None:
        # A number's entry, its sign and position, replaces the lowest byte of its magnitude. So a plain sort finds the
        # entries of the largest numbers, and there are no ties.
        keys = bits & (_MAGNITUDE - 0xFF) | (bits >> 24) & _NEGATIVE | np.arange(BLOCK, dtype=np.uint32)
        largest = np.sort(keys)[:, -self._kept :]
        blocks["entries"] = largest & 0xFF
        with np.errstate(invalid="ignore"):
            mean = largest.view(np.float32).mean(axis=1, dtype=np.float64).astype(np.float32)
        blocks["scale"] = np.where(np.isfinite(mean), np.minimum(mean.view(np.uint32) >> 16, _SCALE_MAX), 0xFFFF)

    def write_decode(self, builder: Value, numbers: Value, block: Value) -> None:
        builder.store(ir.VectorType(_FLOAT, BLOCK)(None), numbers, align=1)
        scale = builder.shl(builder.zext(builder.load(block, typ=_SHORT, align=1), _WORD), _WORD(16))
        for index in range(self.block_bytes - self._kept, self.block_bytes):
            entry = builder.zext(load_at(builder, block, index, _BYTE), _WORD)
            signed = builder.or_(builder.shl(builder.and_(entry, _WORD(_NEGATIVE)), _WORD(24)), scale)
            place = at(builder, numbers, builder.and_(entry, _WORD(_POSITION)), _FLOAT)
            builder.store(builder.fadd(builder.load(place, typ=_FLOAT), builder.bitcast(signed, _FLOAT)), place)

    def is_valid(self, data: Bytes) -> bool:
        # A peer may name one position in all its entries. The limit on the scale is low enough for that sum too.
        return bool(data.view(self._block)["scale"].max() <= _SCALE_MAX)
