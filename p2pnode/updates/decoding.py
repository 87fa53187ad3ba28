"""Compiles kernels that decode a range of several updates, and use the numbers while they are in the CPU's L1 cache.

One call handles a whole span (`kernels.SPAN` numbers), so threads rarely wait for the interpreter's lock. As in
`kernels`, the order of all sums is fixed, so that every machine computes the same bits.
"""

from collections.abc import Callable, Sequence
from functools import partial
from itertools import chain, product
from typing import Any

import numpy as np
from llvmlite import ir
from numpy.typing import NDArray

from p2pnode.aggregation.kernels import llvm
from p2pnode.aggregation.kernels.llvm import Value, at, load_at, loop, type_index, type_pointer
from p2pnode.aggregation.reproducible import Array
from p2pnode.arrays.vectors import Vector
from p2pnode.updates.codecs.codec import Bytes, Codec
from p2pnode.updates.kernels import BLOCK, CHUNK, LANES, compiled, for_each, padded, run, write_weighted_sum

_TILE = 8 * BLOCK
"""How many numbers of each update a kernel decodes at once, before it uses them. Such a part is called a tile."""

_GROUP = 3
"""The number of rows whose inner products with as many other rows are accumulated in one loop.

The nine sums and their factors then fill 13 of the CPU's 16 vector registers.
"""

_CACHE_LINE = 64

_BYTE, _PLACE, _FLOAT, _DOUBLE = ir.IntType(8), ir.IntType(32), ir.FloatType(), ir.DoubleType()


class Decoder:
    """The compiled kernels that decode q valid updates of one codec, add them up, or compute their inner products.

    A decoder owns working memory, so each thread needs its own. Each method takes `blocks`, which holds for each update
    the bytes that encode the same `length` coordinates. It treats the rest of the last block as zeros.
    """

    def __init__(self, codec: Codec, q: int) -> None:
        self._codec, self._q = codec, q
        self._tile = _aligned(q * _TILE // 2)
        self._sums: tuple[Array, Array] | None = None

    def decode(self, blocks: Sequence[Bytes], length: int, out: Vector) -> None:
        """Decodes `length` numbers of each of the q updates into the rows of `out`, which has the shape (q,
        padded(length)).
        """
        assert out.nbytes == 4 * self._q * padded(length)
        self._run(_decode(self._codec), blocks, length, out)

    def weighted_sum(self, blocks: Sequence[Bytes], length: int, weights: Array, out: Vector) -> None:
        """Decodes `length` numbers of each update, and writes the updates' weighted sum into `out`, of shape
        (padded(length),).

        The result has the same bits as `kernels.weighted_sum` of the decoded rows.
        """
        assert (out.nbytes, weights.shape, weights.dtype) == (4 * padded(length), (self._q,), np.dtype(float))
        self._run(_weighted_sum(self._codec), blocks, length, self._tile, weights, out)

    def products(
        self,
        blocks: Sequence[Bytes],
        length: int,
        out: Array,
        plain: Vector | None = None,
        scales: Vector | None = None,
    ) -> None:
        """Writes the inner products between all pairs of updates, separately for each chunk of coordinates, into `out`.

        `out` has the shape (chunks, n, n). The n rows are the q updates, followed by the unencoded vector `plain` if it
        is given. With `scales`, each row is first multiplied by them in float32, coordinate by coordinate.

        The order of additions is fixed. Of 32 partial sums in float64, called lanes, lane i adds up the products of the
        coordinates i, i + 32, and so on. Then the lanes are added from first to last.
        """
        n = self._q + (plain is not None)
        assert (out.shape, out.dtype) == ((-(-length // CHUNK), n, n), np.dtype(float))
        assert all(one is None or one.nbytes == 4 * padded(length) for one in (plain, scales))
        if self._sums is None:
            rows = self._q + 1
            self._sums = _aligned(rows * _TILE), _aligned(rows * rows * LANES)
        # The kernel takes the address of its working memory for an array that is not given.
        optional = (self._tile if one is None else one for one in (plain, scales))
        self._run(_products(self._codec), blocks, length, self._tile, *self._sums, *optional, out, rows=n)

    def fold(
        self, blocks: Sequence[Bytes], length: int, places: NDArray[np.int32], factors: Vector, sums: Vector
    ) -> None:
        """Multiplies each number of each update by its factor, and adds it to its place in that update's row of `sums`.

        The caller must make sure that all places lie in such a row.
        """
        assert len(places) == len(factors) == padded(length)
        assert (len(sums), sums.itemsize, factors.itemsize, places.itemsize) == (self._q, 4, 4, 4)
        self._run(
            _fold(self._codec), blocks, length, self._tile, places, factors, np.array(sums.shape[1:], np.int64), sums
        )

    def _run(
        self, kernel: llvm.Kernel, blocks: Sequence[Bytes], length: int, *arrays: NDArray[Any], rows: int = 0
    ) -> None:
        """Calls a compiled kernel on the updates' encoded `blocks` and on the further `arrays`.

        The kernel first receives a table that holds `length`, the number of updates, and the address of each update's
        bytes. `rows` is the number of rows that it computes with; 0 means one for each update.
        """
        nbytes = padded(length) // BLOCK * self._codec.block_bytes
        assert len(blocks) == self._q
        assert all(one.nbytes == nbytes and one.flags.c_contiguous for one in blocks)
        table = np.array([length, self._q, *(one.ctypes.data for one in blocks)], np.uint64)
        run(kernel, padded(length), table, *arrays, rows=rows or self._q)


def _aligned(length: int) -> Array:
    """Returns an array of `length` float64 zeros that begins at the start of a CPU cache line.

    A load across two cache lines takes twice as long.
    """
    memory = np.zeros(length + _CACHE_LINE // 8)
    return memory[-memory.ctypes.data % _CACHE_LINE // 8 :][:length]


class _Source:
    """A generator of the LLVM code that decodes the updates whose addresses `Decoder._run` passes in a table."""

    def __init__(self, builder: Value, codec: Codec, table: Value) -> None:
        self._builder, self._codec = builder, codec
        self._length, self.q = (load_at(builder, table, index, type_index) for index in (0, 1))
        self._addresses = at(builder, table, 2, type_index)

    def decode(self, row: Value, start: Value, count: Value, target: Value) -> None:
        """Emits code that decodes `count` numbers of update `row`, from the coordinate `start` on, to the address
        `target`.
        """
        builder = self._builder
        data = load_at(builder, self._addresses, row, type_pointer)

        def block(position: Value) -> None:
            index = builder.udiv(builder.add(start, position), type_index(BLOCK))
            encoded = at(builder, data, builder.mul(index, type_index(self._codec.block_bytes)), _BYTE)
            # The code prefetches the next tile, because a CPU by itself follows only a few rows at once.
            for offset in range(0, self._codec.block_bytes, _CACHE_LINE):
                llvm.prefetch(builder, at(builder, encoded, _TILE // BLOCK * self._codec.block_bytes + offset, _BYTE))
            self._codec.write_decode(builder, at(builder, target, position, _FLOAT), encoded)

        for_each(builder, count, BLOCK, block)
        # A peer may put any numbers into the padding of the last block. They are replaced by zeros, so that they change
        # no inner product.
        real = builder.sub(self._length, start)
        with builder.if_then(builder.icmp_signed("<", real, count)):
            beyond = at(builder, target, real, _FLOAT)
            for_each(
                builder, builder.sub(count, real), 1, lambda i: builder.store(_FLOAT(0), at(builder, beyond, i, _FLOAT))
            )


def _for_parts(builder: Value, length: Value, size: int, write: Callable[[Value, Value], object]) -> None:
    """Emits a loop that cuts range(length) into consecutive parts of at most `size` numbers.

    `write` emits the loop's body. It receives the start and the length of a part.
    """

    def part(start: Value) -> None:
        left = builder.sub(length, start)
        write(start, builder.select(builder.icmp_signed("<", left, type_index(size)), left, type_index(size)))

    for_each(builder, length, size, part)


def _decode_rows(builder: Value, source: _Source, start: Value, count: Value, rows: Value) -> None:
    """Emits code that decodes `count` numbers of every update, from `start` on, into the (q, count) array at `rows`."""

    def decode(row: Value) -> None:
        source.decode(row, start, count, at(builder, rows, builder.mul(row, count), _FLOAT))

    for_each(builder, source.q, 1, decode)


@llvm.cached
def _decode(codec: Codec) -> llvm.Kernel:
    """Returns the compiled kernel of `Decoder.decode`, which decodes several updates of this codec into rows of
    floats.
    """

    def write(builder: Value, _: Value, length: Value, table: Value, out: Value) -> None:
        _decode_rows(builder, _Source(builder, codec, table), type_index(0), length, out)

    return compiled(write, 2)


@llvm.cached
def _weighted_sum(codec: Codec) -> llvm.Kernel:
    """Returns the compiled kernel of `Decoder.weighted_sum`, which decodes updates of this codec and adds them up with
    weights.
    """

    def write(builder: Value, q: Value, length: Value, table: Value, tile: Value, weights: Value, out: Value) -> None:
        source = _Source(builder, codec, table)

        def part(start: Value, count: Value) -> None:
            _decode_rows(builder, source, start, count, tile)
            write_weighted_sum(builder, q, count, tile, weights, at(builder, out, start, _FLOAT))

        _for_parts(builder, length, _TILE, part)

    return compiled(write, 4)


@llvm.cached
def _fold(codec: Codec) -> llvm.Kernel:
    """Returns the compiled kernel of `Decoder.fold`. Its `layout` has the length of a row of sums."""

    def write(builder: Value, q: Value, length: Value, *arrays: Value) -> None:
        table, tile, places, factors, layout, sums = arrays
        source, columns = _Source(builder, codec, table), load_at(builder, layout, 0, type_index)

        def part(start: Value, count: Value) -> None:
            own_places, own_factors = at(builder, places, start, _PLACE), at(builder, factors, start, _FLOAT)

            def update(row: Value) -> None:
                source.decode(row, start, count, tile)
                own_sums = at(builder, sums, builder.mul(row, columns), _FLOAT)

                def add(position: Value) -> None:
                    place = builder.zext(load_at(builder, own_places, position, _PLACE), type_index)
                    number = builder.fmul(*(load_at(builder, one, position, _FLOAT) for one in (tile, own_factors)))
                    target = at(builder, own_sums, place, _FLOAT)
                    builder.store(builder.fadd(builder.load(target, typ=_FLOAT), number), target)

                for_each(builder, count, 1, add)

            for_each(builder, q, 1, update)

        _for_parts(builder, length, _TILE, part)

    return compiled(write, 6)


class _Products:
    """A generator of the LLVM code that computes the inner products between n rows, for `Decoder.products`.

    Each inner product is accumulated in 32 partial sums, called lanes. The lanes are independent, so the code handles
    as many at a time as fill one register; these are called a strip.

    Args:
        builder: the builder that receives the code.
        n: the number of rows.
        wide: the address of memory for the present part (tile) of all rows in float64, laid out as (strip, row, step).
        lanes: the address of memory for the partial sums, laid out as (row, row, strip).
    """

    def __init__(self, builder: Value, n: Value, wide: Value, lanes: Value) -> None:
        self._builder, self._n, self._wide, self._lanes = builder, n, wide, lanes
        self._width = llvm.widest(llvm.FLOAT32).lanes // 2
        self._strips, self._register = LANES // self._width, ir.VectorType(_DOUBLE, self._width)

    def widen(self, row: Value, numbers: Value, count: Value, following: Value, scales: Value | None) -> None:
        """Emits code that converts `count` float32 `numbers` to float64, and stores them as row `row` of the working
        memory.

        The code meanwhile prefetches the numbers at the address `following`, which are needed later. If `scales` is an
        address, the numbers are first multiplied by those there.
        """
        builder, narrow = self._builder, ir.VectorType(_FLOAT, self._width)

        def step(index: Value) -> None:
            here = at(builder, numbers, index, ir.VectorType(_FLOAT, LANES))
            ahead = at(builder, following, index, ir.VectorType(_FLOAT, LANES))
            for offset in range(0, 4 * LANES, _CACHE_LINE):
                llvm.prefetch(builder, at(builder, ahead, offset, _BYTE))
            for strip in range(self._strips):
                loaded = builder.load(at(builder, here, strip, narrow), typ=narrow, align=1)
                if scales is not None:
                    address = at(builder, at(builder, scales, index, ir.VectorType(_FLOAT, LANES)), strip, narrow)
                    loaded = builder.fmul(loaded, builder.load(address, typ=narrow, align=1))
                target = at(builder, self._row(type_index(strip), row), index, self._register)
                builder.store(builder.fpext(loaded, self._register), target)

        for_each(builder, builder.udiv(count, type_index(LANES)), 1, step)

    def add(self, count: Value, is_first: Value) -> None:
        """Emits code that multiplies all pairs of rows in the working memory, and adds the products to their partial
        sums.

        Each row has `count` numbers. If `is_first` holds at run time, the sums start from zero.
        """
        builder, steps = self._builder, self._builder.udiv(count, type_index(LANES))

        def rows_from(strip: Value, i: Value, size: int) -> None:
            triangle = [(row, column) for row in range(size) for column in range(row + 1)]
            self._add_pairs(strip, i, i, triangle, steps, is_first)
            rectangle = list(product(range(size), range(_GROUP)))
            with builder.if_then(builder.icmp_signed(">", i, type_index(0))):
                for_each(builder, i, _GROUP, lambda j: self._add_pairs(strip, i, j, rectangle, steps, is_first))

        def group(strip: Value, i: Value, count: Value) -> None:
            for size in range(1, _GROUP + 1):
                with builder.if_then(builder.icmp_signed("==", count, type_index(size))):
                    rows_from(strip, i, size)

        strips = type_index(self._strips)
        for_each(builder, strips, 1, lambda strip: _for_parts(builder, self._n, _GROUP, partial(group, strip)))

    def _add_pairs(
        self, strip: Value, i: Value, j: Value, pairs: list[tuple[int, int]], steps: Value, is_first: Value
    ) -> None:
        """Emits a loop that adds the products of some pairs of rows to their partial sums, for one register of lanes
        (`strip`).

        Each pair (a, b) stands for the rows i + a and j + b. The loop has `steps` iterations. If `is_first` holds at
        run time, the sums start from zero.
        """
        builder, zero = self._builder, self._register(None)
        left = [builder.add(i, type_index(k)) for k in range(_GROUP)]
        right = left if j is i else [builder.add(j, type_index(k)) for k in range(_GROUP)]
        factors = [(left[a], right[b]) for a, b in pairs]
        rows = {row: self._row(strip, row) for row in dict.fromkeys(chain(*factors))}
        places = [at(builder, self._sums(*both), strip, self._register) for both in factors]

        def step(index: Value, sums: list[Value]) -> list[Value]:
            loaded = {row: load_at(builder, address, index, self._register) for row, address in rows.items()}
            # The product of two float32 numbers is exact in float64, so a fused multiply-add gives the same bits.
            terms = (builder.fmul(loaded[a], loaded[b], flags=("contract",)) for a, b in factors)
            return [builder.fadd(*both, flags=("contract",)) for both in zip(sums, terms, strict=True)]

        before = [builder.select(is_first, zero, builder.load(one, typ=self._register)) for one in places]
        for sums, place in zip(loop(builder, type_index(0), steps, 1, step, before), places, strict=True):
            builder.store(sums, place)

    def store(self, out: Value) -> None:
        """Emits code that adds up each pair's partial sums, and stores the (n, n) matrix of inner products at `out`."""
        builder = self._builder

        def pair(i: Value, j: Value) -> None:
            sums = self._sums(i, j)

            def add(lane: Value, total: list[Value]) -> list[Value]:
                return [builder.fadd(total[0], load_at(builder, sums, lane, _DOUBLE))]

            (total,) = loop(builder, type_index(1), type_index(LANES), 1, add, [load_at(builder, sums, 0, _DOUBLE)])
            for row, column in ((i, j), (j, i)):
                builder.store(total, at(builder, out, builder.add(builder.mul(row, self._n), column), _DOUBLE))

        for_each(builder, self._n, 1, lambda i: for_each(builder, builder.add(i, type_index(1)), 1, partial(pair, i)))

    def _row(self, strip: Value, row: Value) -> Value:
        index = self._builder.add(self._builder.mul(strip, self._n), row)
        return at(self._builder, self._wide, index, ir.ArrayType(self._register, _TILE // LANES))

    def _sums(self, i: Value, j: Value) -> Value:
        index = self._builder.add(self._builder.mul(i, self._n), j)
        return at(self._builder, self._lanes, index, ir.ArrayType(_DOUBLE, LANES))


@llvm.cached
def _products(codec: Codec) -> llvm.Kernel:
    """Returns the compiled kernel of `Decoder.products`, which computes the inner products of updates of this codec."""

    def write(builder: Value, n: Value, length: Value, *arrays: Value) -> None:
        table, decoded, wide, lanes, plain, scales, out = arrays
        source, products = _Source(builder, codec, table), _Products(builder, n, wide, lanes)

        def tile(begin: Value, offset: Value, count: Value) -> None:
            start = builder.add(begin, offset)
            last = builder.select(builder.icmp_signed(">", n, source.q), at(builder, plain, start, _FLOAT), decoded)

            def widen(row: Value) -> None:
                is_encoded = builder.icmp_signed("<", row, source.q)
                with builder.if_then(is_encoded):
                    source.decode(row, start, count, decoded)
                numbers = builder.select(is_encoded, decoded, last)
                with builder.if_else(builder.icmp_unsigned("==", scales, decoded)) as (unscaled, scaled):
                    with unscaled:
                        products.widen(row, numbers, count, last, None)
                    with scaled:
                        products.widen(row, numbers, count, last, at(builder, scales, start, _FLOAT))

            for_each(builder, n, 1, widen)
            products.add(count, builder.icmp_signed("==", offset, type_index(0)))

        def chunk(begin: Value, count: Value) -> None:
            _for_parts(builder, count, _TILE, lambda *part: tile(begin, *part))
            index = builder.udiv(begin, type_index(CHUNK))
            products.store(at(builder, out, builder.mul(index, builder.mul(n, n)), _DOUBLE))

        _for_parts(builder, length, CHUNK, chunk)

    return compiled(write, 7)
