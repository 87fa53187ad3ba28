"""What a codec does: it turns each block of 128 numbers into a fixed number of bytes, and back."""

from typing import Protocol, TypeAlias

import numpy as np
from numpy.typing import NDArray

from p2pnode.aggregation.kernels.llvm import Value
from p2pnode.arrays.vectors import Vector

Bytes: TypeAlias = NDArray[np.uint8]

MAGNITUDE_MAX = 2.0**40
"""No valid bytes decode to more. A billion outer steps along such updates cannot overflow float32."""


class Codec(Protocol):
    """All arrays are contiguous, and hold the same number of whole blocks, at least one."""

    block_bytes: int
    """Bytes of an encoded block."""

    def __hash__(self) -> int:
        """Kernels are cached for each codec."""
        return id(self)

    def encode(self, values: Vector, out: Bytes) -> None:
        """Finite numbers give valid bytes, and saturate if they are too large. NaN and infinity give invalid bytes."""

    def write_decode(self, builder: Value, numbers: Value, block: Value) -> None:
        """Write the code that decodes a block, given two addresses. Valid bytes give the same numbers everywhere."""

    def is_valid(self, data: Bytes) -> bool:
        """Whether a peer's bytes decode to numbers within `MAGNITUDE_MAX`. It copies nothing."""
