"""Updates without compression."""

import numpy as np

from p2pnode.updates.codecs.codec import MAGNITUDE_MAX, Bytes, Codec
from p2pnode.updates.kernels import BLOCK
from p2pnode.vectors import Vector

_LARGEST = int(np.float32(MAGNITUDE_MAX).view(np.uint32))


class Floats(Codec):
    """A block is 128 float32, little endian."""

    block_bytes = 4 * BLOCK

    def encode(self, values: Vector, out: Bytes) -> None:
        np.clip(values, -MAGNITUDE_MAX, MAGNITUDE_MAX, out=out.view("<f4"))
        np.copyto(out.view("<f4"), values, where=np.isinf(values))

    def decode(self, data: Bytes, out: Vector) -> None:
        out[:] = data.view("<f4")

    def is_valid(self, data: Bytes) -> bool:
        # Floats of one sign are ordered like their bits, with NaN beyond infinity.
        return bool(data.view("<i4").max() <= _LARGEST and data.view("<u4").max() <= _LARGEST | 1 << 31)
