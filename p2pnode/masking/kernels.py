"""Compiles the loops of secure aggregation for this CPU: rounding an update, subtracting masks, and computing squared
norms.

The integer arithmetic is exact for every bit pattern that a peer can send. The loops release the interpreter's lock.
"""

from collections.abc import Callable, Sequence
from functools import partial, reduce
from itertools import combinations_with_replacement
from typing import Any

import numpy as np
from llvmlite import ir
from numpy.typing import NDArray

from p2pnode.aggregation.kernels.llvm import Kernel, Value, at, cached, load_at, loop, splat, type_index
from p2pnode.arrays.vectors import Vector
from p2pnode.masking.scheme import LOW_BYTES, Scheme
from p2pnode.updates.kernels import compiled, for_each, padded, run

CHUNK = 2**14
"""The most entries that one call of a masking kernel may process.

The kernels cut long integers into limbs of 24 bits. With this limit, the products of two limbs add up to less than 2⁶³,
so no sum overflows.
"""

CACHED_BYTES = 2**20
"""The approximate size, in bytes, of the working memory for one chunk of a masked vector and of all its masks.

With many masks, the chunks get shorter, so that they stay in the CPU's cache.
"""

_LANES, _LIMB_BITS, _LIMB_BYTES = 16, 24, 3
_I8, _I32, _I64 = ir.IntType(8), ir.IntType(32), ir.IntType(64)
_WORDS, _LONGS = ir.VectorType(_I32, _LANES), ir.VectorType(_I64, _LANES)
_DOUBLES = ir.VectorType(ir.DoubleType(), _LANES)


class Rows:
    """Working memory for one chunk of a masked vector y and of its masks, with the kernels that compute on them.

    Row 0 holds y, and each of the `masks` further rows holds one mask. The methods take a number of entries, which must
    be a multiple of the block size of 128.

    Attributes:
        size: the number of entries that a row can hold.
        low: each row's low 32 bits of its entries, as bytes.
        high: each row's higher bits of its entries, as bytes.
        x: the chunk of the unmasked integers, which `subtract` reads.
    """

    def __init__(self, scheme: Scheme, masks: int) -> None:
        self._count = 1 + masks
        self.size = min(CHUNK, scheme.entries, padded(max(CHUNK // 8, CACHED_BYTES // (8 * self._count))))
        self.low = np.empty((self._count, LOW_BYTES * self.size), np.uint8)
        self.high = np.empty((self._count, scheme.high_bytes * self.size), np.uint8)
        self.x = np.empty(self.size, np.int64)
        self._shape = np.array([self.size, *[scheme.entry_bits - scheme.mask_bits] * self._count], np.int64)
        # The table holds the size of a row, and then each row's number of unused bits. The row of y has none.
        self._shape[1] = 0
        digits = scheme.high_bytes // _LIMB_BYTES
        self._pairs = _limb_pairs(digits)
        self._factors, self._sums = np.empty(self._count, np.int32), np.empty(len(self._pairs), np.int64)
        self._subtract = self._bound(_subtract(digits), self.x)
        self._squares = self._bound(_squares(digits), self._factors, self._sums)

    def subtract(self, entries: int) -> None:
        """Masks the first `entries` integers of `x`: writes y = x − Σ masks into row 0, modulo
        2^`Scheme.entry_bits`.
        """
        self._subtract(entries)

    def squared_length(self, factors: Sequence[int], entries: int) -> int:
        """Returns the exact squared norm ‖Σ factorᵢ·rowᵢ‖² of an integer combination of the rows' first `entries`
        entries.

        Each factor must be below 2¹³ in magnitude.
        """
        self._factors[:] = factors
        self._squares(entries)
        sums = zip(self._pairs, self._sums.tolist(), strict=True)
        # The product of two different limbs occurs twice in a square, so it is shifted by one more bit.
        return sum(total << _LIMB_BITS * (i + j) + (i != j) for (i, j), total in sums)

    def _bound(self, kernel: Kernel, *more: NDArray[Any]) -> Callable[[int], object]:
        """Returns a function that runs the kernel on these rows and on the arrays `more`, for a given number of
        entries.
        """
        arrays: list[NDArray[Any]] = [self.low, self.high, self._shape, *more]
        return partial(kernel.bind([array.ctypes.data for array in arrays], ()), self._count)


def round_at_random(values: Vector, factor: float, dither: NDArray[np.uint8], out: NDArray[np.int32]) -> int:
    """Multiplies `values` by `factor`, rounds them stochastically to integers in `out`, and returns the squared norm of
    `out`.

    Each result is ⌊factor·value + u⌋, where two random bytes of `dither` give u in (0, 1).
    """
    assert len(values) == len(out) <= len(dither) // 2
    squares = np.empty(1, np.int64)
    run(_round(), len(values), values, np.array([factor]), dither, out, squares)
    return int(squares[0])


def _limb_pairs(digits: int) -> list[tuple[int, int]]:
    """Returns the index pairs (i, j), with i ≤ j, of the products of limbs that make up the square of a long integer.

    A limb is a part of 24 bits. `digits` is the number of 24-bit digits that an entry has above its low 32 bits; a
    combination of such entries takes `digits` + 2 limbs.
    """
    return list(combinations_with_replacement(range(2 + digits), 2))


def _row(builder: Value, planes: Sequence[Value], digits: int, row: Value, position: Value) -> list[Value]:
    """Emits code that loads 16 entries of a row of `Rows`, and returns them as vectors of 32-bit words.

    The first vector holds the entries' low 32 bits, and each further one a digit of 24 higher bits. Only the last digit
    is signed. `planes` are the addresses of the low bytes, of the high bytes, and of the table with the rows' size and
    unused bits.
    """
    low, high, shape = planes
    width = _LIMB_BYTES * digits
    index = builder.add(builder.mul(row, load_at(builder, shape, 0, _I64)), position)
    address = at(builder, high, builder.mul(index, type_index(width)), _I8)
    stored = builder.load(address, typ=ir.VectorType(_I8, width * _LANES), align=1)

    def raised(start: int) -> Value:
        order = [width * lane + start + byte for lane in range(_LANES) for byte in (0, 0, 1, 2)]
        return builder.bitcast(_shuffled(builder, stored, order), _WORDS)

    *middle, top = map(raised, range(0, width, _LIMB_BYTES))
    unused = builder.trunc(load_at(builder, shape, builder.add(row, type_index(1)), _I64), _I32)
    return [
        builder.load(at(builder, low, index, _I32), typ=_WORDS, align=1),
        *(builder.lshr(digit, _WORDS(8)) for digit in middle),
        builder.ashr(top, splat(builder, builder.add(unused, _I32(8)), _LANES)),
    ]


def _shuffled(builder: Value, vector: Value, order: list[int]) -> Value:
    return builder.shuffle_vector(vector, vector, ir.VectorType(_I32, len(order))(order))


def _total(builder: Value, vector: Value) -> Value:
    return reduce(builder.add, (builder.extract_element(vector, _I32(lane)) for lane in range(vector.type.count)))


def _halves(builder: Value, words: Value) -> list[Value]:
    """Emits code that splits a vector of 32-bit words into its even and its odd words, each sign-extended to 64 bits.

    This is faster than widening the words in their order.
    """
    kind = ir.VectorType(_I64, _LANES // 2)
    pairs = builder.bitcast(words, kind)
    return [builder.ashr(builder.shl(pairs, kind(32)), kind(32)), builder.ashr(pairs, kind(32))]


@cached
def _subtract(digits: int) -> Kernel:
    """Returns the compiled kernel that masks integers, y = x − Σ masks; see `Rows.subtract`.

    `digits` is the number of 24-bit digits that an entry has above its low 32 bits.
    """
    assert digits <= 2, "one shuffle joins two vectors"

    def write(builder: Value, rows: Value, entries: Value, low: Value, high: Value, shape: Value, x: Value) -> None:
        def carried(values: list[Value]) -> list[Value]:
            """Emits the carries between 24-bit digits, and returns the digits. The last digit keeps its overflow."""
            if len(values) == 1:
                return values
            above = builder.add(values[1], builder.ashr(values[0], _WORDS(_LIMB_BITS)))
            return [builder.and_(values[0], _WORDS(2**_LIMB_BITS - 1)), *carried([above, *values[2:]])]

        def lanes(position: Value) -> None:
            def take(row: Value, rest: list[Value]) -> list[Value]:
                mask = _row(builder, (low, high, shape), digits, row, position)
                borrow = builder.sext(builder.icmp_unsigned("<", rest[0], mask[0]), _WORDS)
                bottom, first, *others = map(builder.sub, rest, mask)
                return [bottom, *carried([builder.add(first, borrow), *others])]

            whole = builder.load(at(builder, x, position, _I64), typ=_LONGS, align=1)
            bottom, top = (builder.trunc(each, _WORDS) for each in (whole, builder.lshr(whole, _LONGS(32))))
            start = [bottom, *carried([top, *[_WORDS(0)] * (digits - 1)])]
            bottom, *tops = loop(builder, type_index(1), rows, 1, take, start)
            builder.store(bottom, at(builder, low, position, _I32), align=1)
            first, last = (builder.bitcast(each, ir.VectorType(_I8, 4 * _LANES)) for each in (tops[0], tops[-1]))
            starts = (4 * (digit * _LANES + lane) for lane in range(_LANES) for digit in range(digits))
            order = [start + byte for start in starts for byte in range(_LIMB_BYTES)]
            stored = builder.shuffle_vector(first, last, ir.VectorType(_I32, len(order))(order))
            address = at(builder, high, builder.mul(position, type_index(_LIMB_BYTES * digits)), _I8)
            builder.store(stored, address, align=1)

        for_each(builder, entries, _LANES, lanes)

    return compiled(write, 4)


@cached
def _squares(digits: int) -> Kernel:
    """Returns the compiled kernel that computes the exact squared norm of v = Σ factor·row; see `Rows.squared_length`.

    An entry of v is at most 13 bits longer than an entry of a row, so its square does not fit into 64 bits. The kernel
    cuts it into limbs of 24 bits, and writes one sum for each pair of limbs. `digits` is the number of 24-bit digits
    that a row's entry has above its low 32 bits.
    """
    kind, narrow = ir.VectorType(_I64, _LANES // 2), ir.VectorType(_I32, _LANES // 2)
    pairs = _limb_pairs(digits)

    def limbs(builder: Value, rest: Value, *higher: Value) -> list[Value]:
        bits, mask = kind(_LIMB_BITS), kind(2**_LIMB_BITS - 1)
        cut = [builder.and_(rest, mask)]
        for digit in higher:
            rest = builder.add(builder.ashr(rest, bits), builder.shl(digit, kind(32 - _LIMB_BITS)))
            cut.append(builder.and_(rest, mask))
        return [*cut, builder.sext(builder.trunc(builder.lshr(rest, bits), narrow), kind)]

    def write(builder: Value, rows: Value, entries: Value, *arrays: Value) -> None:
        *planes, factors, out = arrays

        def factor(row: Value) -> Value:
            return _halves(builder, splat(builder, load_at(builder, factors, row, _I32), _LANES))[0]

        # CPUs multiply words of equal signedness. So 2³¹ is subtracted from each unsigned low word to make it signed,
        # and the sum of the low words starts with what they lose together.
        (weight,) = loop(builder, type_index(0), rows, 1, lambda row, s: [builder.add(s[0], factor(row))], [kind(0)])
        lost = builder.shl(weight, kind(31))

        def lanes(position: Value, sums: list[Value]) -> list[Value]:
            def add(row: Value, totals: list[Value]) -> list[Value]:
                bottom, *tops = _row(builder, planes, digits, row, position)
                words = builder.xor(bottom, _WORDS(-(2**31))), *tops
                terms = [half for each in words for half in _halves(builder, each)]
                scale = factor(row)
                return [builder.add(total, builder.mul(term, scale)) for total, term in zip(totals, terms, strict=True)]

            totals = loop(builder, type_index(0), rows, 1, add, [lost, lost, *[kind(0)] * 2 * digits])
            for half in range(2):
                cut = limbs(builder, *totals[half::2])
                sums = [builder.add(s, builder.mul(cut[i], cut[j])) for s, (i, j) in zip(sums, pairs, strict=True)]
            return sums

        for index, sums in enumerate(loop(builder, type_index(0), entries, _LANES, lanes, [kind(0)] * len(pairs))):
            builder.store(_total(builder, sums), at(builder, out, index, _I64))

    return compiled(write, 5)


@cached
def _round() -> Kernel:
    """Returns the compiled kernel that scales floats and rounds them stochastically to integers; see
    `round_at_random`.
    """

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
