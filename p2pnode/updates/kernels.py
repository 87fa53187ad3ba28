"""Compiles the vector arithmetic of a round for this CPU, such that every CPU computes the same bits.

The code names each IEEE operation and its order, on vectors of a fixed width. LLVM splits these vectors into the
registers that the CPU has, and may neither reorder nor fuse the operations. Threads run the code on separate parts of
the model.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Self

import numpy as np
from llvmlite import ir
from numpy.typing import NDArray

from p2pnode.aggregation.kernels import llvm, threads
from p2pnode.aggregation.kernels.llvm import Value, at, load_at, loop, splat, type_index, type_pointer
from p2pnode.aggregation.reproducible import Array, total
from p2pnode.arrays import scratch
from p2pnode.arrays.vectors import Vector

BLOCK = 128
"""The number of coordinates in a block, the unit that codecs encode. Kernels and codecs take only whole blocks."""

CHUNK = 256 * BLOCK
"""The number of coordinates in a chunk, the part of the vectors over which an inner product is summed separately.

The size fixes the order of additions, and thereby the bits of the result, so all members must use the same size.
"""

SPAN = 16 * CHUNK
"""The number of coordinates in a span, the part of a vector that one thread processes at a time.

After each span, the thread calls `scratch.touched`, so that memory can be released. No result depends on this size.
"""

LANES = 32
"""The width of the vectors in the generated code. It is the same on every CPU, because it fixes the order of sums."""
_FLOAT, _DOUBLE = ir.FloatType(), ir.DoubleType()
_FLOATS, _DOUBLES = ir.VectorType(_FLOAT, LANES), ir.VectorType(_DOUBLE, LANES)

NEGLIGIBLE = 2.0**-60
"""A tiny number that is added to a running mean and subtracted again, which rounds far smaller values to zero.

This keeps a fading mean from becoming subnormal, which is slow on many CPUs.
"""


def padded(length: int) -> int:
    """Returns `length`, rounded up to a multiple of the block size of 128 numbers."""
    return -(-length // BLOCK) * BLOCK


def whole_blocks(values: Vector) -> Vector:
    """Returns the values themselves, or a copy whose last block is filled with zeros."""
    missing = -len(values) % BLOCK
    return np.concatenate([values, np.zeros(missing, np.float32)]) if missing else values


def chunks(length: int, size: int = CHUNK, first: int = 0) -> Iterator[slice]:
    """Returns consecutive slices of `size` coordinates, from the index `first` to `length`. The last may be shorter."""
    return (slice(start, min(start + size, length)) for start in range(first, length, size))


def spans(length: int) -> list[slice]:
    """Returns consecutive slices of at most `SPAN` coordinates that cover a vector, as units of work for
    `threads.share`.
    """
    return list(chunks(length, SPAN))


def span_buffer(length: int) -> Vector:
    """Returns an uninitialized float32 array that can hold any one span of a vector of this length, padded to whole
    blocks.

    A span is the part of a vector that a thread processes at a time.
    """
    return np.empty(min(SPAN, padded(length)), np.float32)


def aligned(length: int) -> Array:
    """Returns `length` float64 zeros that begin at a cache line of 64 bytes. A load across two takes twice as long."""
    memory = np.zeros(length + 8)
    return memory[-memory.ctypes.data % 64 // 8 :][:length]


@contextmanager
def ieee_arithmetic() -> Iterator[None]:
    """Makes this thread keep subnormal numbers, as IEEE 754 prescribes, for the duration of a `with` block.

    The user's code may have told the CPU to flush them to zero, and this node would then compute other bits than its
    peers. NumPy ignores underflow within the block.
    """
    with np.errstate(under="ignore"), threads.flushing(False):
        yield


class InnerProduct:
    """An accumulator for the inner product of two float32 vectors that are passed in consecutive parts.

    The sums are in float64, in which products of float32 numbers are exact and cannot overflow.
    """

    def __init__(self) -> None:
        self._lanes = np.zeros(LANES)

    def add_products(self, left: Vector, right: Vector) -> None:
        """Adds the products of the vectors' next parts, which must consist of whole blocks."""
        assert len(left) == len(right)
        run(_add_products(), len(left), left, right, self._lanes)

    def total(self) -> float:
        """Returns the sum of all products that were added so far."""
        return float(total(self._lanes[:, None])[0])


class SquaredLength(InnerProduct):
    """An accumulator for the squared Euclidean norm, which is a vector's inner product with itself."""

    def add(self, part: Vector) -> Self:
        """Adds the squares of the vector's next part, and returns this accumulator."""
        self.add_products(part, part)
        return self


def squared_length(vector: Vector) -> float:
    """Returns the squared Euclidean norm. One thread runs one sum through the vector, so its order is fixed."""
    squared = SquaredLength()
    for span in spans(len(vector)):
        squared.add(whole_blocks(vector[span]))
        scratch.touched(vector[span])
    return squared.total()


def weighted_sum(rows: Vector, weights: Array, out: Vector) -> None:
    """Writes the weighted sum of the rows, Σ wᵢ·rowᵢ, into `out`.

    The terms are added in float64 from the first row to the last, so that every machine computes the same bits.
    """
    assert rows.shape == (len(weights), len(out))
    run(_weighted_sum(), len(out), rows, np.ascontiguousarray(weights, np.float64), out, rows=len(rows))


def trimmed_mean(rows: Vector, trimmed: int, out: Vector) -> None:
    """Writes the coordinate-wise trimmed mean of the rows into `out`.

    In each coordinate, the `trimmed` lowest and the `trimmed` highest numbers are dropped, and the others are averaged.
    """
    mean_of_ranks(rows, trimmed, len(rows) - trimmed, out)


def mean_of_ranks(rows: Vector, first: int, stop: int, out: Vector) -> None:
    """Sorts the rows' numbers in each coordinate, and writes the mean of the ranks first, …, stop − 1 into `out`."""
    assert rows.shape[1:] == out.shape
    kernel = llvm.kernel(llvm.FLOAT32, len(rows), 1, llvm.mean_of_ranks(first, stop))
    kernel.bind([row.ctypes.data for row in rows], [out.ctypes.data])(0, len(out))


class Nesterov:
    """A compiled step of Nesterov momentum in float32, which is called with the weights, their momentum and a
    direction.

    For the weights θ, the momentum m and the direction g, it computes m ← inherited·m + g, and then θ ← θ + rate·(g +
    beta·m).

    Args:
        inherited: the factor on the previous momentum.
        beta: the factor on the new momentum in the step.
        rate: the learning rate.
        zeroed: a weight for which |θ + g| is at most this share of |θ| becomes exactly zero, and loses its momentum.
        keeps_unchanged: whether a weight with g = 0 stays as it is, and loses its momentum.
    """

    def __init__(self, inherited: float, beta: float, rate: float, zeroed: float, *, keeps_unchanged: bool) -> None:
        self._factors = np.array([inherited, beta, rate, zeroed], np.float32)
        self._kernel = _nesterov(keeps_unchanged)

    def __call__(self, weights: Vector, momentum: Vector, direction: Vector) -> None:
        """Takes one step of Nesterov momentum along `direction`, and changes `weights` and `momentum` in place.

        `momentum` and `direction` must be padded to whole blocks. Only `weights` may end within a block.
        """
        assert len(momentum) == len(direction) == padded(len(weights))
        missing = len(direction) - len(weights)
        whole = np.concatenate([weights, np.zeros(missing, np.float32)]) if missing else weights
        run(self._kernel, len(whole), whole, momentum, direction, self._factors)
        if missing:
            weights[:] = whole[:-missing]


def compiled(write: Callable[..., None], arrays: int) -> llvm.Kernel:
    """Compiles a kernel for this CPU from the LLVM code that `write` emits, and returns it. `run` calls such a kernel.

    `write` is called once, as `write(builder, rows, length, *addresses)`. `arrays` is the number of arrays that the
    kernel takes, and so the number of these addresses.
    """
    module = ir.Module()
    function = ir.Function(module, ir.FunctionType(llvm.type_answer, llvm.SIGNATURE), "kernel")
    addresses, *_, rows, length = function.args
    builder = ir.IRBuilder(function.append_basic_block())
    write(builder, rows, length, *(load_at(builder, addresses, index, type_pointer) for index in range(arrays)))
    builder.ret(llvm.type_answer(0))
    return llvm.Kernel(str(module))


def run(kernel: llvm.Kernel, length: int, *arrays: NDArray[Any], rows: int = 1) -> None:
    """Calls a kernel from `compiled` on contiguous arrays, for `rows` rows of `length` numbers each.

    `length` must be a positive multiple of the block size.
    """
    assert rows > 0
    assert length == padded(length) > 0
    assert all(array.flags.c_contiguous for array in arrays)
    kernel.bind([array.ctypes.data for array in arrays], ())(rows, length)


def for_each(builder: Value, stop: Value, step: int, write: Callable[[Value], object]) -> None:
    """Emits an LLVM loop over range(0, stop, step), whose body `write(index)` emits.

    The range must not be empty, because the body runs once before the first comparison.
    """

    def body(index: Value, _: list[Value]) -> list[Value]:
        write(index)
        return []

    loop(builder, type_index(0), stop, step, body)


def _widened(builder: Value, rows: Value, length: Value, row: Value, position: Value) -> Value:
    """Emits code that loads `LANES` float32 numbers at `position` of a row, and returns them as a float64 vector.

    `rows` is the address of an array whose rows have `length` numbers each.
    """
    address = at(builder, rows, builder.add(builder.mul(row, length), position), _FLOAT)
    return builder.fpext(builder.load(address, typ=_FLOATS, align=1), _DOUBLES)


@llvm.cached
def _add_products() -> llvm.Kernel:
    """Returns the compiled kernel that adds the products of two float32 arrays to `LANES` partial sums in float64."""

    def write(builder: Value, _: Value, length: Value, left: Value, right: Value, lanes: Value) -> None:
        def add(position: Value, sums: list[Value]) -> list[Value]:
            factors = [_widened(builder, row, length, type_index(0), position) for row in (left, right)]
            return [builder.fadd(sums[0], builder.fmul(*factors))]

        (sums,) = loop(builder, type_index(0), length, LANES, add, [builder.load(lanes, typ=_DOUBLES, align=1)])
        builder.store(sums, lanes, align=1)

    return compiled(write, 3)


@llvm.cached
def _nesterov(keeps_unchanged: bool) -> llvm.Kernel:
    """Returns the compiled kernel of `Nesterov`."""

    def write(builder: Value, _: Value, length: Value, *arrays: Value) -> None:
        *vectors, factors = arrays
        inherited, beta, rate, share = (splat(builder, load_at(builder, factors, i, _FLOAT), LANES) for i in range(4))
        magnitude = ir.Function(builder.module, ir.FunctionType(_FLOATS, [_FLOATS]), f"llvm.fabs.v{LANES}f32")
        zero = _FLOATS(None)

        def lanes(position: Value) -> None:
            addresses = [at(builder, vector, position, _FLOAT) for vector in vectors]
            for address in addresses[:2]:
                llvm.prefetch_ahead(builder, address, 4 * LANES)
            w, m, g = (builder.load(address, typ=_FLOATS, align=1) for address in addresses)
            m = builder.fadd(builder.fmul(inherited, m), g)
            m = builder.fsub(builder.fadd(m, _FLOATS(NEGLIGIBLE)), _FLOATS(NEGLIGIBLE))
            moved = builder.fadd(w, builder.fmul(builder.fadd(g, builder.fmul(beta, m)), rate))
            if keeps_unchanged:
                still = builder.fcmp_ordered("==", g, zero)
                moved, m = builder.select(still, w, moved), builder.select(still, zero, m)
            left, before = builder.call(magnitude, [builder.fadd(w, g)]), builder.call(magnitude, [w])
            gone = builder.fcmp_ordered("<=", left, builder.fmul(share, before))
            moved, m = builder.select(gone, zero, moved), builder.select(gone, zero, m)
            builder.store(moved, addresses[0], align=1)
            builder.store(m, addresses[1], align=1)

        for_each(builder, length, LANES, lanes)

    return compiled(write, 4)


@llvm.cached
def _weighted_sum() -> llvm.Kernel:
    return compiled(write_weighted_sum, 3)


def write_weighted_sum(builder: Value, q: Value, length: Value, rows: Value, weights: Value, out: Value) -> None:
    """Emits code that writes the weighted sum of q float32 rows of `length` numbers to `out`.

    `rows`, `weights` and `out` are addresses. The weights are float64, and the terms are added in float64 from the
    first row to the last.
    """

    def lanes(position: Value) -> None:
        def add(row: Value, sums: list[Value]) -> list[Value]:
            weight = splat(builder, load_at(builder, weights, row, _DOUBLE), LANES)
            return [builder.fadd(sums[0], builder.fmul(_widened(builder, rows, length, row, position), weight))]

        (sums,) = loop(builder, type_index(0), q, 1, add, [_DOUBLES(None)])
        builder.store(builder.fptrunc(sums, _FLOATS), at(builder, out, position, _FLOAT), align=1)

    for_each(builder, length, LANES, lanes)
