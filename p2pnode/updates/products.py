"""Computes the inner products of updates on integers, so that any device can repeat their bits.

Each block of 128 numbers is a row of integers times one *unit*. A block of codes has that form already. Any other block
is rounded to it, with a power of two as its unit. The inner product of two blocks is then exact, in whatever order a
device adds it up. Only the sum over the blocks has a fixed order; see `write_products`.
"""

from collections.abc import Callable, Sequence
from functools import partial

import numpy as np
from llvmlite import ir

from p2pnode.aggregation.kernels import llvm
from p2pnode.aggregation.kernels.llvm import Value, at, load_at, loop, splat, type_index, type_pointer
from p2pnode.aggregation.reproducible import Array
from p2pnode.arrays.vectors import Vector
from p2pnode.updates.codecs.codec import Codec
from p2pnode.updates.codecs.integers import Integers, largest_magnitude
from p2pnode.updates.decoding import Encoded, Source, for_parts
from p2pnode.updates.kernels import BLOCK, CHUNK, aligned, compiled, for_each, padded, run

CODE_BITS, FLOAT_BITS = 11, 22
"""A rounded block has integers of up to so many bits, beside the sign: among quantized updates, and among float32 ones.

The inner product of two such blocks then fits into an int32, or into the significand of a float64.
"""

SUMS = 16
"""The blocks of a chunk take turns among so many partial sums, so that a GPU needs only a few additions in a row."""

_ROUNDING = 1.5 * 2**23
"""Adding this number rounds a float32 of at most 22 bits to the nearest integer, which is then in its lowest bits."""

_SHORT, _WORD, _FLOAT, _DOUBLE = ir.IntType(16), ir.IntType(32), ir.FloatType(), ir.DoubleType()
_FLOATS = ir.VectorType(_FLOAT, BLOCK)


def write_products(updates: Encoded, plain: Sequence[Vector], scales: Vector | None, out: Array) -> None:
    """Writes the inner products between all pairs of rows, separately for each chunk of coordinates, into `out`.

    The n rows are the updates, followed by the `plain` vectors, which are padded with zeros to whole blocks. `out` has
    the shape (chunks, n, n). With `scales`, each row is first multiplied by them in float32.

    Partial sum i of a chunk adds up the products of its blocks i, i + `SUMS`, and so on, in float64. Then the partial
    sums are added from first to last.
    """
    n, length = len(updates.blocks) + len(plain), padded(updates.length)
    assert (out.shape, out.dtype) == ((-(-length // CHUNK), n, n), np.dtype(float))
    vectors = [*plain] if scales is None else [*plain, scales]
    assert all(one.nbytes == 4 * length and one.flags.c_contiguous for one in vectors)
    addresses = np.array([one.ctypes.data for one in vectors], np.uint64)
    memory = aligned(BLOCK), aligned(n * BLOCK), np.empty(n), np.empty((SUMS, n, n))
    run(_kernel(updates.codec, scales is not None), length, updates.table(), addresses, *memory, out, rows=n)


class _Blocks:
    """Emits code that holds one block of each row as integers and a unit, and multiplies two such blocks."""

    def __init__(self, builder: Value, is_short: bool, integers: Value, units: Value) -> None:
        self._builder, self._is_short, self._integers, self._units = builder, is_short, integers, units
        self._row = ir.VectorType(_SHORT if is_short else _DOUBLE, BLOCK)

    def keep(self, row: Value, integers: Value, unit: Value) -> None:
        builder = self._builder
        builder.store(integers, at(builder, self._integers, row, self._row), align=64)
        builder.store(unit, at(builder, self._units, row, _DOUBLE))

    def keep_rounded(self, row: Value, numbers: Value) -> None:
        """The unit is the power of two just above the largest magnitude, divided by 2 to the number of bits."""
        builder, bits = self._builder, CODE_BITS if self._is_short else FLOAT_BITS
        exponent = builder.lshr(largest_magnitude(builder, numbers), _WORD(23))
        # For tinier blocks, the unit's reciprocal would be no float32.
        exponent = builder.select(builder.icmp_signed(">", exponent, _WORD(bits)), exponent, _WORD(bits))
        reciprocal = builder.bitcast(builder.shl(builder.sub(_WORD(253 + bits), exponent), _WORD(23)), _FLOAT)
        shifted = builder.fadd(builder.fmul(numbers, splat(builder, reciprocal, BLOCK)), _FLOATS(_ROUNDING))
        if self._is_short:
            integers = builder.trunc(builder.bitcast(shifted, ir.VectorType(_WORD, BLOCK)), self._row)
        else:
            integers = builder.fpext(builder.fsub(shifted, _FLOATS(_ROUNDING)), self._row)
        self.keep(row, integers, builder.fdiv(_DOUBLE(1), builder.fpext(reciprocal, _DOUBLE)))

    def product(self, i: Value, j: Value) -> Value:
        """No operation rounds: a scale of codes has 8 significant bits, and any other unit has one."""
        builder = self._builder
        rows = [builder.load(at(builder, self._integers, row, self._row), typ=self._row, align=64) for row in (i, j)]
        if self._is_short:
            terms = builder.mul(*(builder.sext(row, ir.VectorType(_WORD, BLOCK)) for row in rows))
            dot = builder.sitofp(llvm.reduced(builder, "add", terms), _DOUBLE)
        else:
            dot = llvm.pairwise_sum(builder, builder.fmul(*rows))
        return builder.fmul(dot, builder.fmul(*(load_at(builder, self._units, row, _DOUBLE) for row in (i, j))))


@llvm.cached
def _kernel(codec: Codec, is_scaled: bool) -> llvm.Kernel:
    def write(builder: Value, n: Value, length: Value, *arrays: Value) -> None:
        table, vectors, decoded, integers, units, sums, out = arrays
        source, blocks = Source(builder, codec, table), _Blocks(builder, isinstance(codec, Integers), integers, units)
        square = builder.mul(n, n)

        def vector(index: Value, start: Value) -> Value:
            """The plain rows have their addresses in `vectors`, and then the scales."""
            return at(builder, load_at(builder, vectors, builder.sub(index, source.q), type_pointer), start, _FLOAT)

        def keep_rounded(row: Value, start: Value) -> None:
            with builder.if_else(builder.icmp_signed("<", row, source.q)) as (encoded, plain):
                with encoded:
                    source.decode(row, start, type_index(BLOCK), decoded)
                with plain:
                    llvm.prefetch_ahead(builder, vector(row, start), 4 * BLOCK)
                    builder.store(builder.load(vector(row, start), typ=_FLOATS, align=1), decoded, align=64)
            numbers = builder.load(decoded, typ=_FLOATS, align=64)
            if is_scaled:
                numbers = builder.fmul(numbers, builder.load(vector(n, start), typ=_FLOATS, align=1))
            blocks.keep_rounded(row, numbers)

        def keep(row: Value, start: Value) -> None:
            if is_scaled or not isinstance(codec, Integers):
                keep_rounded(row, start)
                return
            has_codes = builder.and_(builder.icmp_signed("<", row, source.q), source.is_regular(start))
            with builder.if_else(has_codes) as (codes, floats):
                with codes:
                    levels, scale = codec.write_levels(builder, source.block(row, start))
                    blocks.keep(row, levels, builder.fpext(scale, _DOUBLE))
                with floats:
                    keep_rounded(row, start)

        def for_pairs(emit: Callable[[Value, Value], None]) -> None:
            for_each(builder, n, 1, lambda i: for_each(builder, builder.add(i, type_index(1)), 1, partial(emit, i)))

        def entry(matrices: Value, index: Value, i: Value, j: Value) -> Value:
            return at(
                builder, matrices, builder.add(builder.mul(index, square), builder.add(builder.mul(i, n), j)), _DOUBLE
            )

        def block(start: Value) -> None:
            for_each(builder, n, 1, lambda row: keep(row, start))
            turn = builder.urem(builder.udiv(start, type_index(BLOCK)), type_index(SUMS))

            def add(i: Value, j: Value) -> None:
                place = entry(sums, turn, i, j)
                builder.store(builder.fadd(builder.load(place, typ=_DOUBLE), blocks.product(i, j)), place)

            for_pairs(add)

        def chunk(begin: Value, count: Value) -> None:
            size = builder.mul(square, type_index(SUMS))
            for_each(builder, size, 1, lambda index: builder.store(_DOUBLE(0), at(builder, sums, index, _DOUBLE)))
            for_each(builder, count, BLOCK, lambda offset: block(builder.add(begin, offset)))

            def store(i: Value, j: Value) -> None:
                def add(turn: Value, total: list[Value]) -> list[Value]:
                    return [builder.fadd(total[0], builder.load(entry(sums, turn, i, j), typ=_DOUBLE))]

                (total,) = loop(builder, type_index(0), type_index(SUMS), 1, add, [_DOUBLE(0)])
                for pair in ((i, j), (j, i)):
                    builder.store(total, entry(out, builder.udiv(begin, type_index(CHUNK)), *pair))

            for_pairs(store)

        for_parts(builder, length, CHUNK, chunk)

    return compiled(write, 7)
