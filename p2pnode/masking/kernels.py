"""The loops over the entries, compiled for this CPU. They are exact for every bit pattern, and release the GIL."""

from collections.abc import Callable, Sequence
from functools import cache, partial, reduce
from typing import Any

import numpy as np
from llvmlite import ir
from numpy.typing import NDArray

from p2pnode.aggregation.kernels.llvm import Kernel, Value, at, load_at, loop, type_index
from p2pnode.masking.scheme import ENTRY_BITS, HIGH_BYTES, LOW_BYTES, Scheme
from p2pnode.updates.kernels import compiled, for_each, padded, run, splat
from p2pnode.vectors import Vector

CHUNK = 2**14
"""The most entries in one call: so many products of two limbs add up to less than 2⁶³."""

CACHED_BYTES = 2**20
"""Chunks shrink until all their rows take about so much."""

_LANES, _LIMB_BITS = 16, 24
_LIMB_PAIRS = [(i, j) for i in range(3) for j in range(i, 3)]
_I8, _I32, _I64 = ir.IntType(8), ir.IntType(32), ir.IntType(64)
_WORDS, _LONGS = ir.VectorType(_I32, _LANES), ir.VectorType(_I64, _LANES)
_DOUBLES = ir.VectorType(ir.DoubleType(), _LANES)


class Rows:
    """Memory for a chunk of y, in row 0, and of some masks. Counts of entries are whole blocks.

    Attributes:
        size: entries of a row.
        low, high: each row's bytes.
        x: the input of `subtract`.
    """

    def __init__(self, scheme: Scheme, masks: int) -> None:
        self._count = 1 + masks
        self.size = min(CHUNK, scheme.entries, padded(max(CHUNK // 8, CACHED_BYTES // (8 * self._count))))
        self.low = np.empty((self._count, LOW_BYTES * self.size), np.uint8)
        self.high = np.empty((self._count, HIGH_BYTES * self.size), np.uint8)
        self.x = np.empty(self.size, np.int64)
        self._shape = np.array([self.size, *[ENTRY_BITS - scheme.mask_bits] * self._count], np.int64)
        self._shape[1] = 0  # each row's unused bits follow the size, and y has none
        self._factors, self._sums = np.empty(self._count, np.int32), np.empty(len(_LIMB_PAIRS), np.int64)
        self._subtract = self._bound(_subtract, self.x)
        self._squares = self._bound(_squares, self._factors, self._sums)

    def subtract(self, entries: int) -> None:
        """y ← x − Σ masks, modulo 2⁵⁶."""
        self._subtract(entries)

    def squared_length(self, factors: Sequence[int], entries: int) -> int:
        """‖Σ factor·row‖², for factors below 2¹³ in magnitude."""
        self._factors[:] = factors
        self._squares(entries)
        sums = zip(_LIMB_PAIRS, self._sums.tolist(), strict=True)
        return sum(total << _LIMB_BITS * (i + j) + (i != j) for (i, j), total in sums)

    def _bound(self, kernel: Callable[[], Kernel], *more: NDArray[Any]) -> Callable[[int], object]:
        arrays: list[NDArray[Any]] = [self.low, self.high, self._shape, *more]
        return partial(kernel().bind([array.ctypes.data for array in arrays], ()), self._count)


def round_at_random(values: Vector, factor: float, dither: NDArray[np.uint8], out: NDArray[np.int32]) -> int:
    """out ← ⌊factor·values + u⌋, where two bytes of `dither` give each u in (0, 1). Returns ‖out‖²."""
    assert len(values) == len(out) <= len(dither) // 2
    squares = np.empty(1, np.int64)
    run(_round(), len(values), values, np.array([factor]), dither, out, squares)
    return int(squares[0])


def _row(builder: Value, planes: Sequence[Value], row: Value, position: Value) -> tuple[Value, Value]:
    """The low and the high bits of a row's entries, as words."""
    low, high, shape = planes
    index = builder.add(builder.mul(row, load_at(builder, shape, 0, _I64)), position)
    address = at(builder, high, builder.mul(index, type_index(HIGH_BYTES)), _I8)
    triples = builder.load(address, typ=ir.VectorType(_I8, HIGH_BYTES * _LANES), align=1)
    raised = _shuffled(builder, triples, [3 * lane + byte for lane in range(_LANES) for byte in (0, 0, 1, 2)])
    unused = builder.trunc(load_at(builder, shape, builder.add(row, type_index(1)), _I64), _I32)
    top = builder.ashr(builder.bitcast(raised, _WORDS), splat(builder, builder.add(unused, _I32(8)), _LANES))
    return builder.load(at(builder, low, index, _I32), typ=_WORDS, align=1), top


def _shuffled(builder: Value, vector: Value, order: list[int]) -> Value:
    return builder.shuffle_vector(vector, vector, ir.VectorType(_I32, len(order))(order))


def _total(builder: Value, vector: Value) -> Value:
    return reduce(builder.add, (builder.extract_element(vector, _I32(lane)) for lane in range(vector.type.count)))


def _halves(builder: Value, words: Value) -> list[Value]:
    """The even and the odd words, signed, in 64 bits each. It is faster than widening them in order."""
    kind = ir.VectorType(_I64, _LANES // 2)
    pairs = builder.bitcast(words, kind)
    return [builder.ashr(builder.shl(pairs, kind(32)), kind(32)), builder.ashr(pairs, kind(32))]


@cache
def _subtract() -> Kernel:
    def write(builder: Value, rows: Value, entries: Value, low: Value, high: Value, shape: Value, x: Value) -> None:
        def lanes(position: Value) -> None:
            def take(row: Value, rest: list[Value]) -> list[Value]:
                bottom, top = _row(builder, (low, high, shape), row, position)
                borrow = builder.sext(builder.icmp_unsigned("<", rest[0], bottom), _WORDS)
                return [builder.sub(rest[0], bottom), builder.add(builder.sub(rest[1], top), borrow)]

            whole = builder.load(at(builder, x, position, _I64), typ=_LONGS, align=1)
            words = [builder.trunc(each, _WORDS) for each in (whole, builder.lshr(whole, _LONGS(32)))]
            bottom, top = loop(builder, type_index(1), rows, 1, take, words)
            builder.store(bottom, at(builder, low, position, _I32), align=1)
            top = builder.bitcast(top, ir.VectorType(_I8, 4 * _LANES))
            triples = _shuffled(builder, top, [4 * lane + byte for lane in range(_LANES) for byte in range(3)])
            builder.store(triples, at(builder, high, builder.mul(position, type_index(HIGH_BYTES)), _I8), align=1)

        for_each(builder, entries, _LANES, lanes)

    return compiled(write, 4)


@cache
def _squares() -> Kernel:
    """v = 2³²·H + L is below 2⁶⁹ in magnitude. It is cut into three limbs, whose six products are added up."""
    kind, narrow = ir.VectorType(_I64, _LANES // 2), ir.VectorType(_I32, _LANES // 2)

    def limbs(builder: Value, low: Value, high: Value) -> list[Value]:
        bits, mask = kind(_LIMB_BITS), kind(2**_LIMB_BITS - 1)
        rest = builder.add(builder.ashr(low, bits), builder.shl(high, kind(32 - _LIMB_BITS)))
        top = builder.sext(builder.trunc(builder.lshr(rest, bits), narrow), kind)
        return [builder.and_(low, mask), builder.and_(rest, mask), top]

    def write(builder: Value, rows: Value, entries: Value, *arrays: Value) -> None:
        *planes, factors, out = arrays

        def factor(row: Value) -> Value:
            return _halves(builder, splat(builder, load_at(builder, factors, row, _I32), _LANES))[0]

        # CPUs multiply words of equal signedness. So low words lose 2³¹ each, and L starts with what they lose.
        (weight,) = loop(builder, type_index(0), rows, 1, lambda row, s: [builder.add(s[0], factor(row))], [kind(0)])
        lost = builder.shl(weight, kind(31))

        def lanes(position: Value, sums: list[Value]) -> list[Value]:
            def add(row: Value, totals: list[Value]) -> list[Value]:
                bottom, top = _row(builder, planes, row, position)
                terms = _halves(builder, builder.xor(bottom, _WORDS(-(2**31)))) + _halves(builder, top)
                scale = factor(row)
                return [builder.add(total, builder.mul(term, scale)) for total, term in zip(totals, terms, strict=True)]

            totals = loop(builder, type_index(0), rows, 1, add, [lost, lost, kind(0), kind(0)])
            for half in range(2):
                cut = limbs(builder, totals[half], totals[2 + half])
                sums = [
                    builder.add(s, builder.mul(cut[i], cut[j])) for s, (i, j) in zip(sums, _LIMB_PAIRS, strict=True)
                ]
            return sums

        for index, sums in enumerate(loop(builder, type_index(0), entries, _LANES, lanes, [kind(0)] * 6)):
            builder.store(_total(builder, sums), at(builder, out, index, _I64))

    return compiled(write, 5)


@cache
def _round() -> Kernel:
    def write(builder: Value, _: Value, entries: Value, *arrays: Value) -> None:
        values, factor, dither, out, squares = arrays
        scale = splat(builder, load_at(builder, factor, 0, ir.DoubleType()), _LANES)
        floor = ir.Function(builder.module, ir.FunctionType(_DOUBLES, [_DOUBLES]), f"llvm.floor.v{_LANES}f64")

        def load(array: Value, position: Value, element: Value) -> Value:
            return builder.load(at(builder, array, position, element), typ=ir.VectorType(element, _LANES), align=1)

        def lanes(position: Value, sums: list[Value]) -> list[Value]:
            exact = builder.fmul(builder.fpext(load(values, position, ir.FloatType()), _DOUBLES), scale)
            drawn = builder.uitofp(load(dither, position, ir.IntType(16)), _DOUBLES)
            u = builder.fmul(builder.fadd(drawn, _DOUBLES(0.5)), _DOUBLES(2.0**-16))
            words = builder.fptosi(builder.call(floor, [builder.fadd(exact, u)]), _WORDS)
            builder.store(words, at(builder, out, position, _I32), align=1)
            longs = builder.sext(words, _LONGS)
            return [builder.add(sums[0], builder.mul(longs, longs))]

        (sums,) = loop(builder, type_index(0), entries, _LANES, lanes, [_LONGS(0)])
        builder.store(_total(builder, sums), squares)

    return compiled(write, 5)
