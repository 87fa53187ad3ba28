"""Vectors as the nodes hold and exchange them: the wire dtypes, digests, and conversion from and to float32.

Rounding to a short float is to nearest, ties to even, so equal vectors have equal bytes. It never leaves the range of
representable values. What a rule guarantees for each coordinate of an aggregate therefore holds after rounding, too.

int8 is for blocks of 128 numbers, each with a float32 as its scale: the largest magnitude in the block is 127. A number
between two integers becomes either of them at random, so that its mean stays as it is and small steps are not lost. All
members draw the same random numbers in a slot. Models that are close to each other therefore remain so: differences
between honest models are what hides a lie.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, TypeAlias

import blake3
import numpy as np
from numpy.typing import NDArray

from p2pnode.arrays import scratch
from p2pnode.protocols.header import BFLOAT16, FLOAT16, FLOAT32, INT8, Digest, Slot

if TYPE_CHECKING:
    from torch import Tensor

Vector: TypeAlias = NDArray[np.float32]
WireVector: TypeAlias = NDArray[Any]
"""(d,), of the network's dtype; bfloat16, which NumPy lacks, as its bits in uint16; int8 behind the scales' bytes."""

ARRAYS: dict[int, np.dtype[Any]] = {
    FLOAT32: np.dtype(np.float32),
    BFLOAT16: np.dtype(np.uint16),
    FLOAT16: np.dtype(np.float16),
    INT8: np.dtype(np.int8),
}
"""Wire code → dtype of vectors in memory."""

_INFINITY = {ARRAYS[FLOAT32]: 0x7F80_0000, ARRAYS[BFLOAT16]: 0x7F80, ARRAYS[FLOAT16]: 0x7C00}
"""The bits of infinity."""

_BLOCK, _SCALE_BYTES = 128, 4
"""Numbers with the same scale in int8, and the bytes of a scale."""

_SCALE_MAX = np.finfo(np.float32).max / 128
"""With a larger scale, the most negative integer would become infinite."""


def wire_bytes(length: int, dtype: int) -> int:
    """Bytes of a vector of so many numbers."""
    return ARRAYS[dtype].itemsize * length + (_SCALE_BYTES * -(-length // _BLOCK) if dtype == INT8 else 0)


def digest_of(vector: WireVector) -> Digest:
    """BLAKE3 of a vector's bytes, 32 bytes."""
    return blake3.blake3(vector.view(np.uint8).data).digest()


def digest_of_parts(parts: Sequence[NDArray[np.uint8]], threads: int = 1) -> Digest:
    """The `digest_of` these arrays one after another, by up to so many threads. They may have files; see `scratch`."""
    threads = max(1, min(threads, sum(map(len, parts)) // scratch.PIECE_BYTES))
    hasher, size, done = blake3.blake3(max_threads=threads), threads * scratch.PIECE_BYTES, 0
    for part in parts:
        # Pieces end at round offsets of the whole, where they are subtrees of the hash.
        for piece in np.split(part, range(-done % size, len(part), size)):
            hasher.update(piece.data)
            scratch.touched(piece)
        done += len(part)
    return hasher.digest()


def is_finite(vector: WireVector) -> bool:
    """Whether no element is NaN or infinite. It makes no copy.

    A finite sum proves it in one pass. A sum may overflow, and short floats have no fast one; then two passes decide.
    Floats of one sign are ordered like their bits, with NaN beyond infinity. The largest signed integer is therefore
    the largest positive float, and the largest unsigned integer the most negative one, if any.
    """
    if vector.dtype == np.int8:
        return bool(np.abs(_scales_and_integers(vector)[0]).max() <= _SCALE_MAX)
    if vector.dtype == np.float32 and np.isfinite(np.einsum("i->", vector)):  # `sum` adds pairwise, which is slower
        return True
    infinity, sign = _INFINITY[vector.dtype], 1 << (8 * vector.itemsize - 1)
    signed, unsigned = (vector.view(f"{kind}{vector.itemsize}") for kind in "iu")
    return bool(signed.max() < infinity and unsigned.max() < sign | infinity)


def to_wire(vector: Vector, dtype: int, slot: Slot, warn: Callable[[str], None] = lambda _: None) -> WireVector:
    """Round a vector to the wire dtype, to be proposed in a slot.

    Finite numbers out of range become the largest number of their sign: peers reject infinity, and the node could not
    propose its model. Infinity and NaN stay.

    A float32 vector stays as it is if that is the wire dtype. `warn` receives a message if numbers were out of range.
    """
    if dtype == FLOAT32:
        return vector
    if dtype == INT8:
        return _to_int8(vector, slot)
    import torch  # the protocols do without

    numbers, short = torch.from_numpy(vector), {BFLOAT16: torch.bfloat16, FLOAT16: torch.float16}[dtype]
    most = torch.finfo(short).max
    low, high = torch.aminmax(numbers)
    if not (-most <= low and high <= most):
        beyond = numbers.isfinite() & (numbers.abs() > most)
        if count := int(beyond.sum()):
            warn(f"{count} of {len(vector)} numbers are beyond {most:g}, the largest {short}, and were clipped to it")
        numbers = torch.where(beyond, numbers.clamp(-most, most), numbers)
    return _array(numbers.to(short))


def from_wire(vector: WireVector, at: NDArray[np.int64] | None = None) -> Vector:
    """Convert a received vector to float32; without a copy if it is float32. `at`: indices of the wanted numbers."""
    if vector.dtype == np.int8:
        scales, integers = _scales_and_integers(vector)
        if at is not None:
            return scales[at // _BLOCK] * integers[at]
        return _each(scales, len(integers)) * integers
    if at is not None:
        vector = vector[at]
    if vector.dtype == np.float32:
        return vector
    import torch  # the protocols do without

    numbers = torch.from_numpy(vector)
    wide: Vector = (numbers.view(torch.bfloat16) if vector.dtype == np.uint16 else numbers).float().numpy()
    return wide


def _to_int8(vector: Vector, slot: Slot) -> WireVector:
    """Infinity and NaN make the scale of their block invalid."""
    largest = np.maximum.reduceat(np.abs(vector), range(0, len(vector), _BLOCK))
    scales: Vector = np.where(np.isinf(largest), largest, np.minimum(largest / np.float32(127), _SCALE_MAX))
    scales[scales == 0] = 1
    numbers = np.random.default_rng([slot.step, slot.exchange, slot.sub_round]).random(len(vector), np.float32)
    with np.errstate(invalid="ignore"):
        numbers += vector / _each(scales, len(vector))
        return np.concatenate([scales.view(np.int8), np.floor(numbers).clip(-127, 127).astype(np.int8)])


def _scales_and_integers(vector: WireVector) -> tuple[Vector, NDArray[np.int8]]:
    """The parts of an int8 vector."""
    head = _SCALE_BYTES * -(-len(vector) // (_BLOCK + _SCALE_BYTES))
    return vector[:head].view(np.float32), vector[head:]


def _each(scales: Vector, length: int) -> Vector:
    """The scale of every number."""
    return np.repeat(scales, _BLOCK)[:length]


def _array(numbers: Tensor) -> WireVector:
    import torch

    array: WireVector = (numbers.view(torch.uint16) if numbers.dtype == torch.bfloat16 else numbers).numpy()
    return array
