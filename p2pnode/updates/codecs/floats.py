"""Implements the codec `float32`, which sends updates without compression."""

import numpy as np
from llvmlite import ir

from p2pnode.aggregation.kernels.llvm import Value
from p2pnode.arrays.vectors import Vector
from p2pnode.updates.codecs.codec import MAGNITUDE_MAX, Bytes, Codec, Flags
from p2pnode.updates.kernels import BLOCK

_LARGEST = int(np.float32(MAGNITUDE_MAX).view(np.uint32))


class Floats(Codec):
    """The codec without compression: it stores a block of an update as 128 little-endian float32 numbers."""

    block_bytes = compressed_bytes = 4 * BLOCK

    def encode(self, values: Vector, out: Bytes) -> None:
        np.clip(values, -MAGNITUDE_MAX, MAGNITUDE_MAX, out=out.view("<f4"))
        # Clipping has made infinities finite. They are restored, so that the payload is invalid.
        np.copyto(out.view("<f4"), values, where=np.isinf(values))

    def take(self, values: Vector, out: Bytes, is_fine: Flags | None = None) -> None:
        np.clip(values, -MAGNITUDE_MAX, MAGNITUDE_MAX, out=out.view("<f4"))
        values.fill(0)

    def write_decode(self, builder: Value, numbers: Value, block: Value) -> None:
        builder.store(builder.load(block, typ=ir.VectorType(ir.FloatType(), BLOCK), align=1), numbers, align=1)

    def is_valid(self, data: Bytes) -> bool:
        # Floats of one sign are ordered like their bits, with NaN beyond infinity. The signed maximum checks the
        # positive numbers, and the unsigned maximum checks the negative ones.
        return bool(data.view("<i4").max() <= _LARGEST and data.view("<u4").max() <= _LARGEST | 1 << 31)
