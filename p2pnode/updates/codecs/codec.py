"""Defines the interface of a codec, which turns each block of 128 numbers of an update into a fixed number of bytes,
and back.
"""

from typing import Protocol, Self

import numpy as np
from numpy.typing import NDArray

from p2pnode.aggregation.kernels.llvm import Value
from p2pnode.arrays.vectors import Vector

type Bytes = NDArray[np.uint8]
type Flags = NDArray[np.bool_]

MAGNITUDE_MAX = 2.0**40
"""The largest magnitude that a number in a valid encoded update can have.

The limit keeps a Byzantine member from making the model infinite: a billion outer steps along such updates cannot
overflow float32.
"""


class Codec(Protocol):
    """The interface of an encoding of updates, which stores each block of 128 numbers in a fixed number of bytes.

    All arrays that one call receives are contiguous, and hold the same number of whole blocks, at least one.
    """

    block_bytes: int
    """The number of bytes that encode one block of 128 numbers."""

    compressed_bytes: int
    """What forecasts assume for a block on a link, after the lossless compression."""

    def __hash__(self) -> int:
        """Returns a hash of the codec's identity, so that compiled kernels can be cached for each codec."""
        return id(self)

    def __deepcopy__(self, memo: object) -> Self:
        """A codec never changes, so a copy of a rule shares it, and compiles none of its kernels again."""
        return self

    def encode(self, values: Vector, out: Bytes) -> None:
        """Encodes whole blocks of float32 `values` into the bytes `out`.

        Finite numbers give bytes that pass `is_valid`; numbers that are too large saturate. NaN and infinity give bytes
        that fail it.
        """

    def take(self, values: Vector, out: Bytes, is_fine: Flags) -> None:
        """Encodes like `encode`, and leaves only the rounding error in `values`.

        `is_fine` marks the blocks in which a coarse codec may use all of its bits. Infinity saturates too, and what
        exceeds `MAGNITUDE_MAX` is dropped, because a remainder that is never sent could overflow.
        """

    def write_decode(self, builder: Value, numbers: Value, block: Value) -> None:
        """Emits LLVM code that decodes the block of bytes at the address `block` into 128 float32 at the address
        `numbers`.

        Valid bytes must decode to the same numbers on every machine.
        """

    def is_valid(self, data: Bytes) -> bool:
        """Returns whether a peer's encoded blocks are acceptable. If so, they decode to finite numbers within
        ±`MAGNITUDE_MAX`.

        The check does not copy the bytes.
        """
