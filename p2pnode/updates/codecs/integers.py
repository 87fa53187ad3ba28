"""Implements the codecs that quantize an update: `int2`, `int4`, `int8` and `sparse`.

`int2` and `sparse` are entropy-coded quantizers. They have the blocks of `int4`, with such coarse steps that the links'
lossless compression leaves two bits or fewer. Four fixed levels would cut off large numbers, and have no room for zero.

`p2pnode.arrays.vectors` has another int8 encoding, for whole models. That one rounds at random, because nothing makes
up for its error. The codecs here take the nearest code, because error feedback makes up for theirs, and they decode
without rounding. Both encodings are wire formats of existing networks, so neither can replace the other.
"""

from collections.abc import Callable
from functools import reduce

import numpy as np
from llvmlite import ir
from numpy.typing import NDArray

from p2pnode.aggregation.kernels.llvm import (
    Kernel,
    Value,
    at,
    cached,
    load_at,
    pairwise_sum,
    prefetch_ahead,
    reduced,
    splat,
    type_index,
)
from p2pnode.arrays.vectors import Vector
from p2pnode.updates.codecs.codec import MAGNITUDE_MAX, Bytes, Codec, Flags
from p2pnode.updates.kernels import BLOCK, compiled, for_each, run

_SCALE_BYTES = 2
_HALF = BLOCK // 2

_BYTE, _SHORT, _WORD, _FLOAT = ir.IntType(8), ir.IntType(16), ir.IntType(32), ir.FloatType()
_BYTES, _WORDS, _FLOATS = (ir.VectorType(element, _HALF) for element in (_BYTE, _WORD, _FLOAT))


def _bits(number: float) -> int:
    """Returns the bit pattern of a number's float32 form, as an unsigned integer."""
    return int(np.float32(number).view(np.uint32))


class Integers(Codec):
    """A codec that quantizes each block of 128 numbers to integers of 4 or 8 `bits`, with one scale for the block.

    An encoded block is a scale s ≥ 0 in bfloat16, followed by 128 unsigned codes. A code c of b bits decodes to exactly
    (c − 2^(b−1))·s. With 4 bits, byte i holds number i in its lower half, and number 64 + i in its upper half.

    The encoder takes the smallest scale that reaches the block's largest magnitude, and then the nearest code for each
    number. Zero stays zero. The code 0 is *spare*: the encoder never uses it.

    Args:
        coarseness: raises the scale to this multiple of the block's root mean square, which bounds the codes' entropy.
            It never passes the largest magnitude, so that error feedback sends every number in the end.
        compressed_bits: what a number then usually takes on a link.
        refines: whether `take` leaves the coarseness out in the blocks that its caller marks.
    """

    def __init__(
        self, bits: int, coarseness: float = 0.0, compressed_bits: float | None = None, *, refines: bool = False
    ) -> None:
        assert bits in (4, 8)
        self._coarseness, self._refines = coarseness, refines
        self.block_bytes = _SCALE_BYTES + BLOCK * bits // 8
        self.compressed_bytes = self.block_bytes if compressed_bits is None else round(BLOCK * compressed_bits / 8)
        self._packed = bits == 4
        self._zero = float(1 << bits - 1)
        self._scale_max = MAGNITUDE_MAX / self._zero

    def encode(self, values: Vector, out: Bytes) -> None:
        self._run(self._encoder(subtracts=False), values, out, np.zeros(len(values) // BLOCK, bool))

    def take(self, values: Vector, out: Bytes, is_fine: Flags) -> None:
        self._run(self._encoder(subtracts=True), values, out, is_fine & self._refines)

    def is_valid(self, data: Bytes) -> bool:
        # Only the scales need a check, since every code is valid. Compared as unsigned integers, negative scales,
        # infinity and NaN all exceed the limit.
        return bool(data.view("<u2")[:: self.block_bytes // _SCALE_BYTES].max() <= _bits(self._scale_max) >> 16)

    def set_spare(self, data: Bytes, places: NDArray[np.intp]) -> None:
        """Gives the spare code to the numbers at these places of encoded blocks."""
        blocks, positions = np.divmod(places, BLOCK)
        offsets = blocks * self.block_bytes + _SCALE_BYTES + positions
        if self._packed:
            data[offsets[positions < _HALF]] &= 0xF0
            data[offsets[positions >= _HALF] - _HALF] &= 0x0F
        else:
            data[offsets] = 0

    def spare_places(self, data: Bytes, blocks: NDArray[np.intp]) -> NDArray[np.intp]:
        """Returns the places of the numbers that have the spare code in the blocks with these ascending indices."""
        codes = data.reshape(-1, self.block_bytes)[blocks, _SCALE_BYTES:]
        rows, positions = np.nonzero((np.hstack([codes & 0x0F, codes >> 4]) if self._packed else codes) == 0)
        places: NDArray[np.intp] = blocks[rows] * BLOCK + positions
        return places

    def _run(self, encoder: Kernel, values: Vector, out: Bytes, is_fine: Flags) -> None:
        assert len(values) == BLOCK * len(is_fine)
        assert (values.dtype, out.nbytes) == (np.dtype(np.float32), len(values) // BLOCK * self.block_bytes)
        run(encoder, len(values), values, out, is_fine, np.empty(BLOCK, np.float32))

    @cached
    def _encoder(self, *, subtracts: bool) -> Kernel:
        def write(
            builder: Value, _: Value, length: Value, values: Value, data: Value, flags: Value, sent: Value
        ) -> None:
            def block(position: Value) -> None:
                numbers, codes = at(builder, values, position, _FLOAT), self.block_at(builder, data, position)
                prefetch_ahead(builder, numbers, 4 * BLOCK)
                if subtracts:
                    _change_halves(builder, numbers, lambda _, values: _saturated(builder, values))
                flag = load_at(builder, flags, builder.udiv(position, type_index(BLOCK)), _BYTE)
                self.write_encode(builder, numbers, codes, builder.trunc(flag, ir.IntType(1)))
                if subtracts:
                    self.write_decode(builder, sent, codes)
                    _change_halves(
                        builder, numbers, lambda half, values: builder.fsub(values, _half(builder, sent, half))
                    )

            for_each(builder, length, BLOCK, block)

        return compiled(write, 4)

    def block_at(self, builder: Value, data: Value, position: Value) -> Value:
        """Emits code that returns the address of the encoded block whose first number has this position."""
        offset = builder.mul(builder.udiv(position, type_index(BLOCK)), type_index(self.block_bytes))
        return at(builder, data, offset, _BYTE)

    def write_encode(self, builder: Value, numbers: Value, block: Value, is_fine: Value = None) -> None:
        """Emits code that quantizes the 128 floats at the address `numbers` into the bytes at the address `block`.

        A codec with a coarseness needs the condition `is_fine`, under which it takes its finest steps.
        """
        scale, codes = block, at(builder, block, _SCALE_BYTES, _BYTE)
        halves = [_half(builder, numbers, half) for half in (0, 1)]
        whole = builder.load(numbers, typ=ir.VectorType(_FLOAT, BLOCK), align=1)
        largest, level_max = largest_magnitude(builder, whole), self._zero - 1
        wanted = builder.fdiv(builder.bitcast(largest, _FLOAT), _FLOAT(level_max))
        if self._coarseness:
            coarse = builder.fmul(_root_mean_square(builder, whole), _FLOAT(self._coarseness))
            wanted = builder.select(
                is_fine, wanted, _between(builder, coarse, wanted, builder.bitcast(largest, _FLOAT))
            )
        wanted = _clamped(builder, wanted, 2.0**-100, self._scale_max)
        # The scale is rounded up to bfloat16, so that the codes still reach the largest magnitude.
        short = builder.lshr(builder.add(builder.bitcast(wanted, _WORD), _WORD(0xFFFF)), _WORD(16))
        # A block with NaN or infinity gets NaN as its scale, which makes the payload invalid.
        finite = builder.icmp_unsigned("<", largest, _WORD(_bits(np.inf)))
        builder.store(builder.trunc(builder.select(finite, short, _WORD(_bits(np.nan) >> 16)), _SHORT), scale, align=1)
        inverse = splat(builder, builder.fdiv(_FLOAT(1), _widened(builder, short)), _HALF)
        levels = [_clamped(builder, builder.fmul(half, inverse), -level_max, level_max) for half in halves]
        low, high = (builder.fptosi(builder.fadd(level, _FLOATS(self._zero + 0.5)), _WORDS) for level in levels)
        parts = [builder.or_(low, builder.shl(high, _WORDS(4)))] if self._packed else [low, high]
        for index, part in enumerate(parts):
            builder.store(builder.trunc(part, _BYTES), at(builder, codes, index, _BYTES), align=1)

    def write_has_spare(self, builder: Value, block: Value) -> Value:
        """Emits code that returns the byte 1 if the block at this address has the spare code, and 0 otherwise."""
        kind = ir.VectorType(_BYTE, self.block_bytes - _SCALE_BYTES)
        codes = builder.load(at(builder, block, _SCALE_BYTES, _BYTE), typ=kind, align=1)
        masks = (0x0F, 0xF0) if self._packed else (0xFF,)
        found = (builder.icmp_unsigned("==", builder.and_(codes, kind(mask)), kind(None)) for mask in masks)
        bits = builder.bitcast(reduce(builder.or_, found), ir.IntType(kind.count))
        return builder.zext(builder.icmp_unsigned("!=", bits, bits.type(0)), _BYTE)

    def write_levels(self, builder: Value, block: Value) -> tuple[Value, Value]:
        """Emits code that returns the 128 signed levels of the block at this address as int16, and its scale."""
        codes = at(builder, block, _SCALE_BYTES, _BYTE)
        loaded = builder.load(codes, typ=ir.VectorType(_BYTE, self.block_bytes - _SCALE_BYTES), align=1)
        levels = builder.zext(loaded, ir.VectorType(_SHORT, loaded.type.count))
        if self._packed:
            low, high = builder.and_(levels, levels.type(15)), builder.lshr(levels, levels.type(4))
            levels = builder.shuffle_vector(low, high, ir.VectorType(_WORD, BLOCK)([*range(BLOCK)]))
        return builder.sub(levels, levels.type(int(self._zero))), _scale(builder, block)

    def write_decode(self, builder: Value, numbers: Value, block: Value) -> None:
        codes = at(builder, block, _SCALE_BYTES, _BYTE)

        def part(index: int) -> Value:
            return builder.zext(builder.load(at(builder, codes, index, _BYTES), typ=_BYTES, align=1), _WORDS)

        unit, first = splat(builder, _scale(builder, block), _HALF), part(0)
        halves = [builder.and_(first, _WORDS(15)), builder.lshr(first, _WORDS(4))] if self._packed else [first, part(1)]
        for index, half in enumerate(halves):
            level = builder.fsub(builder.sitofp(half, _FLOATS), _FLOATS(self._zero))
            builder.store(builder.fmul(level, unit), at(builder, numbers, index, _FLOATS), align=1)


def largest_magnitude(builder: Value, numbers: Value) -> Value:
    """Emits code that returns the bits of the largest magnitude in a float32 vector. NaN is larger than infinity."""
    words = ir.VectorType(_WORD, numbers.type.count)
    return reduced(builder, "smax", builder.and_(builder.bitcast(numbers, words), words(0x7FFF_FFFF)))


def _half(builder: Value, numbers: Value, half: int) -> Value:
    return builder.load(at(builder, numbers, half, _FLOATS), typ=_FLOATS, align=1)


def _change_halves(builder: Value, numbers: Value, change: Callable[[int, Value], Value]) -> None:
    for half in (0, 1):
        builder.store(change(half, _half(builder, numbers, half)), at(builder, numbers, half, _FLOATS), align=1)


def _saturated(builder: Value, values: Value) -> Value:
    """Emits code that limits numbers to ±`MAGNITUDE_MAX`, and keeps NaN."""
    for comparison, limit in ((">", _FLOATS(MAGNITUDE_MAX)), ("<", _FLOATS(-MAGNITUDE_MAX))):
        values = builder.select(builder.fcmp_ordered(comparison, values, limit), limit, values)
    return values


def _scale(builder: Value, block: Value) -> Value:
    return _widened(builder, builder.zext(builder.load(block, typ=_SHORT, align=1), _WORD))


def _root_mean_square(builder: Value, numbers: Value) -> Value:
    mean = builder.fdiv(pairwise_sum(builder, builder.fmul(numbers, numbers)), _FLOAT(BLOCK))
    return builder.call(builder.module.declare_intrinsic("llvm.sqrt", [_FLOAT]), [mean])


def _clamped(builder: Value, value: Value, low: float, high: float) -> Value:
    """Emits code that limits a float, or each element of a vector, to the range from `low` to `high`, and returns the
    result.

    NaN becomes `low`.
    """
    return _between(builder, value, value.type(low), value.type(high))


def _between(builder: Value, value: Value, low: Value, high: Value) -> Value:
    for comparison, limit in ((">", low), ("<", high)):
        value = builder.select(builder.fcmp_ordered(comparison, value, limit), value, limit)
    return value


def _widened(builder: Value, short: Value) -> Value:
    """Emits code that converts a bfloat16, held in the lower half of a 32-bit integer, to float32, and returns the
    result.
    """
    return builder.bitcast(builder.shl(short, _WORD(16)), _FLOAT)
