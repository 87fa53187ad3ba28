"""What a codec does: it turns each block of 128 numbers into a fixed number of bytes, and back."""

from collections.abc import Callable
from typing import Protocol, TypeAlias

import numpy as np
from numpy.typing import NDArray

from p2pnode.updates.kernels import BLOCK
from p2pnode.vectors import Vector

Bytes: TypeAlias = NDArray[np.uint8]

MAGNITUDE_MAX = 2.0**40
"""No valid bytes decode to more. A billion outer steps along such updates cannot overflow float32."""


class Codec(Protocol):
    """All arrays are contiguous, and hold the same number of whole blocks, at least one."""

    block_bytes: int
    """Bytes of an encoded block."""

    def encode(self, values: Vector, out: Bytes) -> None:
        """Finite numbers give valid bytes, and saturate if they are too large. NaN and infinity give invalid bytes."""

    def decode(self, data: Bytes, out: Vector) -> None:
        """Valid bytes give the same numbers on every machine."""

    def reader(self, data: Bytes, out: Vector) -> Callable[[int], object]:
        """A function that fills `out` with the numbers from a given one on, which begins a block."""
        size = self.block_bytes
        return lambda start: self.decode(data[start // BLOCK * size :][: len(out) // BLOCK * size], out)

    def is_valid(self, data: Bytes) -> bool:
        """Whether a peer's bytes decode to numbers within `MAGNITUDE_MAX`. It copies nothing."""
