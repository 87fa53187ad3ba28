"""Converts vectors between float32 and the wire dtypes in which nodes exchange them, and hashes and checks them.

The 16-bit floats are rounded to the nearest number, with ties to even, so equal vectors have equal bytes. A number that
lies between two representable values stays between them. The bounds that an aggregation rule guarantees for each
coordinate of an aggregate therefore hold after rounding, too.

int8 divides a vector into blocks of 128 numbers. Each block has a float32 scale, which maps its largest magnitude to
127. A number between two integers becomes either of them at random, so that its mean is unchanged and small steps are
not lost. All members draw the same random numbers in a slot, which is the (step, exchange, sub-round) of a broadcast.
Models that are close to each other therefore remain close. This matters because a Byzantine vector can hide in the
differences between honest models.
"""

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

import blake3
import numpy as np
from numpy.typing import NDArray

from p2pnode.arrays import scratch
from p2pnode.protocols.header import BFLOAT16, FLOAT16, FLOAT32, INT8, Digest, Slot

if TYPE_CHECKING:
    from torch import Tensor

Vector = NDArray[np.float32]
type WireVector = NDArray[Any]
"""A wire vector is a flat array of d numbers in the dtype in which the network sends them.

NumPy lacks bfloat16, so such numbers are held as their bits in uint16. An int8 vector begins with the bytes of its
blocks' float32 scales, and the d integers follow.
"""

ARRAYS: dict[int, np.dtype[Any]] = {
    FLOAT32: np.dtype(np.float32),
    BFLOAT16: np.dtype(np.uint16),
    FLOAT16: np.dtype(np.float16),
    INT8: np.dtype(np.int8),
}
"""This table maps the code of each wire dtype to the NumPy dtype that holds such vectors in memory."""

_INFINITY = {ARRAYS[FLOAT32]: 0x7F80_0000, ARRAYS[BFLOAT16]: 0x7F80, ARRAYS[FLOAT16]: 0x7C00}
"""This table maps the NumPy dtype of each floating-point wire format to the bit pattern of its positive infinity."""

INT8_BLOCK, _SCALE_BYTES = 128, 4
"""In an int8 vector, `INT8_BLOCK` consecutive numbers share one scale, and each scale takes `_SCALE_BYTES` bytes."""

_PIECE = 512 * INT8_BLOCK
"""So many numbers are quantized at once, so that the temporary arrays stay in the processor's cache."""

_SCALE_MAX = np.finfo(np.float32).max / 128
"""This is the largest valid scale of an int8 block. With a larger one, the integer -128 would overflow float32."""


NO_VECTOR: WireVector = np.empty(0, np.float32)
"""This stands for the vector of an event that has none, as in the replay of a recording."""


class Codes(NamedTuple):
    """The bytes that turn the vector with the digest `base` into a proposal; see `p2pnode.updates.differences`.

    `digest` and `nbytes` are those of these bytes.
    """

    base: Digest
    digest: Digest
    nbytes: int
    data: NDArray[np.uint8]


def wire_bytes(length: int, dtype: int) -> int:
    """Returns the size in bytes of a vector of `length` numbers in a wire dtype, including the scales of int8."""
    return ARRAYS[dtype].itemsize * length + (_SCALE_BYTES * -(-length // INT8_BLOCK) if dtype == INT8 else 0)


def digest_of(vector: WireVector) -> Digest:
    """Returns the 32-byte BLAKE3 hash of a vector's bytes."""
    return blake3.blake3(vector.view(np.uint8).data).digest()


def digest_of_parts(parts: Sequence[NDArray[np.uint8]], threads: int = 1) -> Digest:
    """Returns the 32-byte BLAKE3 hash of the concatenation of some byte arrays, without joining them in memory.

    It uses at most `threads` threads. The arrays may be backed by files of the module `scratch`.
    """
    threads = max(1, min(threads, sum(map(len, parts)) // scratch.PIECE_BYTES))
    hasher, size, done = blake3.blake3(max_threads=threads), threads * scratch.PIECE_BYTES, 0
    for part in parts:
        # Pieces end at round offsets of the whole input, so that each piece is made of subtrees of BLAKE3's tree.
        for piece in np.split(part, range(-done % size, len(part), size)):
            hasher.update(piece.data)
            scratch.touched(piece)
        done += len(part)
    return hasher.digest()


def is_finite(vector: WireVector) -> bool:
    """Returns whether a wire vector is free of NaN and infinity. It makes no copy of the vector.

    An int8 vector counts as finite if its scales are so small that every possible integer decodes to a finite number.
    """
    if vector.dtype == np.int8:
        return bool(np.abs(_scales_and_integers(vector)[0]).max() <= _SCALE_MAX)
    # A finite sum proves in one pass that all numbers are finite. `einsum` is faster than `sum`, which adds pairwise.
    if vector.dtype == np.float32 and np.isfinite(np.einsum("i->", vector)):
        return True
    # A sum may overflow, and 16-bit floats have no fast sum, so two passes over the bits decide these cases. Floats of
    # one sign are ordered like their bits, with NaN beyond infinity. The largest signed integer is therefore the
    # largest positive float, and the largest unsigned integer is the most negative float, if there is one.
    infinity, sign = _INFINITY[vector.dtype], 1 << (8 * vector.itemsize - 1)
    signed, unsigned = (vector.view(f"{kind}{vector.itemsize}") for kind in "iu")
    return bool(signed.max() < infinity and unsigned.max() < sign | infinity)


def to_wire(vector: Vector, dtype: int, slot: Slot, warn: Callable[[str], None] = lambda _: None) -> WireVector:
    """Rounds a float32 vector to the network's wire dtype, so that the node can propose it to its peers.

    A finite number beyond the dtype's range becomes the largest number of its sign. It must not become infinite: peers
    reject infinity, so the node could not propose its model. Numbers that are already infinite or NaN stay so. If the
    wire dtype is float32, the result is the given array itself.

    Args:
        dtype: the code of the wire dtype.
        slot: the (step, exchange, sub-round) of the broadcast. It seeds the stochastic rounding of int8.
        warn: a function that receives a message if numbers were beyond the range of a 16-bit float.
    """
    if dtype == FLOAT32:
        return vector
    if dtype == INT8:
        return _to_int8(vector, slot)
    import torch  # The import is late, so that code that only runs the protocols does not load torch.

    numbers, short = torch.from_numpy(vector), {BFLOAT16: torch.bfloat16, FLOAT16: torch.float16}[dtype]
    most = torch.finfo(short).max
    low, high = torch.aminmax(numbers)
    # The test is negated so that a NaN, which fails every comparison, cannot hide numbers that are out of range.
    if not (-most <= low and high <= most):
        beyond = numbers.isfinite() & (numbers.abs() > most)
        if count := int(beyond.sum()):
            warn(f"{count} of {len(vector)} numbers are beyond {most:g}, the largest {short}, and were clipped to it")
        numbers = torch.where(beyond, numbers.clamp(-most, most), numbers)
    return _array(numbers.to(short))


def from_wire(vector: WireVector, at: NDArray[np.int64] | slice | None = None) -> Vector:
    """Converts a vector from its wire dtype to float32. A whole vector that is already float32 is not copied.

    Args:
        at: the indices or the range of the numbers to return, or None for all numbers.
    """
    if vector.dtype == np.int8:
        scales, integers = _scales_and_integers(vector)
        if at is not None and not isinstance(at, slice):
            chosen: Vector = scales[at // INT8_BLOCK] * integers[at]
            return chosen
        start, stop, _ = (at or slice(None)).indices(len(integers))
        first, skipped = divmod(start, INT8_BLOCK)
        each = np.repeat(scales[first : -(-stop // INT8_BLOCK)], INT8_BLOCK)[skipped : skipped + stop - start]
        each *= integers[start:stop]
        return each
    if at is not None:
        vector = vector[at]
    if vector.dtype == np.float32:
        return vector
    import torch  # The import is late, so that code that only runs the protocols does not load torch.

    numbers = torch.from_numpy(vector)
    wide: Vector = (numbers.view(torch.bfloat16) if vector.dtype == np.uint16 else numbers).float().numpy()
    return wide


def length_of(vector: WireVector) -> int:
    """Returns how many numbers a wire vector has."""
    return len(_scales_and_integers(vector)[1] if vector.dtype == np.int8 else vector)


def _to_int8(vector: Vector, slot: Slot) -> WireVector:
    """Quantizes a vector to int8 by stochastic rounding. The result holds its blocks' scales, then the integers.

    The slot seeds the rounding. An infinity or NaN makes the scale of its block invalid, so `is_finite` rejects the
    result.
    """
    # Only the slot seeds the random numbers, so all members round alike.
    random = np.random.default_rng([slot.step, slot.exchange, slot.sub_round])
    scales, integers = _scales_and_integers(wire := np.empty(wire_bytes(len(vector), INT8), np.int8))
    for start in range(0, len(vector), _PIECE):
        part = vector[start : start + _PIECE]
        missing = -len(part) % INT8_BLOCK
        blocks = (np.pad(part, (0, missing)) if missing else part).reshape(-1, INT8_BLOCK)
        scales[start // INT8_BLOCK :][: len(blocks)] = units = _scales_of(blocks)
        # Adding a uniform number from [0, 1) before rounding down keeps the mean.
        # These are the numbers of `random.random` in float32, which draws them half as fast.
        bits = random.bit_generator.random_raw(-(-len(part) // 2)).view(np.uint32)[: len(part)]
        numbers = np.right_shift(bits, 8, out=bits).view(np.int32).astype(np.float32)
        numbers *= 2.0**-24
        with np.errstate(invalid="ignore"):
            numbers += (blocks / units[:, None]).ravel()[: len(part)]
            integers[start : start + _PIECE] = np.floor(numbers, out=numbers).clip(-127, 127, out=numbers)
    return wire


def _scales_of(blocks: Vector) -> Vector:
    # Magnitudes are ordered like their bits, with NaN last, and the maximum of integers is faster.
    magnitudes = np.abs(blocks).view(np.int32).ravel()
    largest = np.maximum.reduceat(magnitudes, np.arange(0, blocks.size, INT8_BLOCK)).view(np.float32)
    # An infinite scale is not capped, because the cap would make a block with infinity look finite.
    scales: Vector = np.where(np.isinf(largest), largest, np.minimum(largest / np.float32(127), _SCALE_MAX))
    # A block of zeros gets the scale 1, which avoids a division by zero.
    scales[scales == 0] = 1
    return scales


def _scales_and_integers(vector: WireVector) -> tuple[Vector, NDArray[np.int8]]:
    """Splits an int8 wire vector into two views: the float32 scale of each block, and the quantized integers."""
    # Every block but the last takes `INT8_BLOCK + _SCALE_BYTES` bytes, so the length gives the number of blocks.
    head = _SCALE_BYTES * -(-len(vector) // (INT8_BLOCK + _SCALE_BYTES))
    return vector[:head].view(np.float32), vector[head:]


def _array(numbers: Tensor) -> WireVector:
    """Returns a NumPy view of a CPU tensor. NumPy lacks bfloat16, so such numbers appear as their bits in uint16."""
    import torch

    array: WireVector = (numbers.view(torch.uint16) if numbers.dtype == torch.bfloat16 else numbers).numpy()
    return array
