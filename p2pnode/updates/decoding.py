"""Compiles kernels that decode a range of several updates, and use the numbers while they are in the CPU's L1 cache.

One call handles a whole span (`kernels.SPAN` numbers), so threads rarely wait for the interpreter's lock. As in
`kernels`, the order of all sums is fixed, so that every machine computes the same bits.
"""

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import numpy as np
from llvmlite import ir
from numpy.typing import NDArray

from p2pnode.aggregation.kernels import llvm
from p2pnode.aggregation.kernels.llvm import Value, at, load_at, type_index, type_pointer
from p2pnode.aggregation.reproducible import Array
from p2pnode.arrays.vectors import Vector
from p2pnode.updates.codecs import FLOATS
from p2pnode.updates.codecs.codec import Bytes, Codec
from p2pnode.updates.kernels import BLOCK, aligned, compiled, for_each, padded, run, write_weighted_sum

_TILE = 8 * BLOCK
"""How many numbers of each update a kernel decodes at once, before it uses them. Such a part is called a tile."""

_BYTE, _WORD, _FLOAT = ir.IntType(8), ir.IntType(32), ir.FloatType()


class Encoded(NamedTuple):
    """The same `length` coordinates of q valid updates. The rest of the last block counts as zeros.

    Args:
        blocks: for each update, the bytes that encode these coordinates.
        seams: for each update, all of its seams as float32; see `p2pnode.updates.payload`.
        seam_of: for each block, the index of the seam that replaces it, or −1.
    """

    codec: Codec
    length: int
    blocks: Sequence[Bytes]
    seams: Sequence[Bytes]
    seam_of: NDArray[np.int32]

    def decode(self, out: Vector) -> None:
        """Decodes each update into a row of `out`, which has the shape (q, padded(length))."""
        q, length = len(self.blocks), padded(self.length)
        assert out.nbytes == 4 * q * length
        run(_decode(self.codec), length, self.table(), out, rows=q)

    def weighted_sum(self, weights: Array, out: Vector) -> None:
        """Writes the updates' weighted sum into `out`, with the bits of `kernels.weighted_sum` of the decoded rows."""
        q, length = len(self.blocks), padded(self.length)
        assert (out.nbytes, weights.shape, weights.dtype) == (4 * length, (q,), np.dtype(float))
        run(_weighted_sum(self.codec), length, self.table(), aligned(q * _TILE // 2), weights, out, rows=q)

    def table(self) -> NDArray[np.uint64]:
        """Returns the numbers and the addresses that a `Source` reads. They are valid while this object lives."""
        count = padded(self.length) // BLOCK
        assert all(one.nbytes == count * self.codec.block_bytes for one in self.blocks)
        assert not self.blocks or self.seam_of.nbytes == 4 * count
        arrays: list[NDArray[Any]] = [self.seam_of, *self.blocks, *self.seams]
        assert all(one.flags.c_contiguous for one in arrays)
        return np.array([self.length, len(self.blocks), *(one.ctypes.data for one in arrays)], np.uint64)


class Source:
    """A generator of the LLVM code that reads the updates of an `Encoded.table`."""

    def __init__(self, builder: Value, codec: Codec, table: Value) -> None:
        self._builder, self._codec = builder, codec
        self._length, self.q = (load_at(builder, table, index, type_index) for index in (0, 1))
        self._seam_of = load_at(builder, table, 2, type_pointer)
        self._blocks = at(builder, table, 3, type_pointer)
        self._seams = at(builder, self._blocks, self.q, type_pointer)

    def block(self, row: Value, start: Value) -> Value:
        """Emits code that returns the address of the encoded block of update `row` that begins at this coordinate."""
        builder, size = self._builder, self._codec.block_bytes
        offset = builder.mul(builder.udiv(start, type_index(BLOCK)), type_index(size))
        address = at(builder, load_at(builder, self._blocks, row, type_pointer), offset, _BYTE)
        llvm.prefetch_ahead(builder, address, size)
        return address

    def is_regular(self, start: Value) -> Value:
        """Emits code that returns whether the block at this coordinate is complete, and no seam."""
        builder = self._builder
        is_complete = builder.icmp_signed("<=", builder.add(start, type_index(BLOCK)), self._length)
        return builder.and_(is_complete, builder.icmp_signed("<", self._seam(start), _WORD(0)))

    def decode(self, row: Value, start: Value, count: Value, target: Value) -> None:
        """Emits code that decodes `count` numbers of update `row`, from the coordinate `start` on, to `target`."""
        builder = self._builder

        def block(position: Value) -> None:
            first, numbers = builder.add(start, position), at(builder, target, position, _FLOAT)
            seam = self._seam(first)
            with builder.if_else(builder.icmp_signed("<", seam, _WORD(0)), likely=True) as (encoded, exact):
                with encoded:
                    self._codec.write_decode(builder, numbers, self.block(row, first))
                with exact:
                    seams = load_at(builder, self._seams, row, type_pointer)
                    FLOATS.write_decode(builder, numbers, at(builder, seams, seam, ir.ArrayType(_FLOAT, BLOCK)))

        for_each(builder, count, BLOCK, block)
        # A peer may put any numbers into the padding of the last block. They are replaced by zeros, so that they change
        # no inner product.
        real = builder.sub(self._length, start)
        with builder.if_then(builder.icmp_signed("<", real, count)):
            beyond = at(builder, target, real, _FLOAT)
            for_each(
                builder, builder.sub(count, real), 1, lambda i: builder.store(_FLOAT(0), at(builder, beyond, i, _FLOAT))
            )

    def _seam(self, start: Value) -> Value:
        return load_at(self._builder, self._seam_of, self._builder.udiv(start, type_index(BLOCK)), _WORD)


def for_parts(builder: Value, length: Value, size: int, write: Callable[[Value, Value], object]) -> None:
    """Emits a loop that cuts range(length) into consecutive parts of at most `size` numbers.

    `write` emits the loop's body. It receives the start and the length of a part.
    """

    def part(start: Value) -> None:
        left = builder.sub(length, start)
        write(start, builder.select(builder.icmp_signed("<", left, type_index(size)), left, type_index(size)))

    for_each(builder, length, size, part)


def _decode_rows(builder: Value, source: Source, start: Value, count: Value, rows: Value) -> None:
    """Emits code that decodes `count` numbers of every update, from `start` on, into the (q, count) array at `rows`."""

    def decode(row: Value) -> None:
        source.decode(row, start, count, at(builder, rows, builder.mul(row, count), _FLOAT))

    for_each(builder, source.q, 1, decode)


@llvm.cached
def _decode(codec: Codec) -> llvm.Kernel:
    def write(builder: Value, _: Value, length: Value, table: Value, out: Value) -> None:
        _decode_rows(builder, Source(builder, codec, table), type_index(0), length, out)

    return compiled(write, 2)


@llvm.cached
def _weighted_sum(codec: Codec) -> llvm.Kernel:
    def write(builder: Value, q: Value, length: Value, table: Value, tile: Value, weights: Value, out: Value) -> None:
        source = Source(builder, codec, table)

        def part(start: Value, count: Value) -> None:
            _decode_rows(builder, source, start, count, tile)
            write_weighted_sum(builder, q, count, tile, weights, at(builder, out, start, _FLOAT))

        for_parts(builder, length, _TILE, part)

    return compiled(write, 4)
