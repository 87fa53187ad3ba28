"""The arithmetic of a round, compiled for this CPU, with the same bits on every CPU.

The code names each IEEE operation and its order, on vectors of a fixed width. LLVM splits them into the registers that
the CPU has, and may neither reorder nor fuse them. Threads run it on separate spans of a vector.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache
from typing import Any, Self

import numpy as np
from llvmlite import ir
from numpy.typing import NDArray

from p2pnode.aggregation.kernels import llvm, threads
from p2pnode.aggregation.kernels.llvm import Value, at, load_at, loop, type_index, type_pointer
from p2pnode.aggregation.reproducible import Array, total
from p2pnode.arrays.vectors import Vector

BLOCK = 128
"""Kernels and codecs take whole blocks of so many numbers."""

CHUNK = 256 * BLOCK
"""Numbers whose inner products are summed by themselves. It fixes the order of sums, so all members need the same."""

SPAN = 16 * CHUNK
"""Numbers that a thread takes at once, and then reports to `scratch.touched`. No result depends on it."""

LANES = 32
_FLOAT, _DOUBLE = ir.FloatType(), ir.DoubleType()
_FLOATS, _DOUBLES = ir.VectorType(_FLOAT, LANES), ir.VectorType(_DOUBLE, LANES)

_NEGLIGIBLE = 2.0**-60
"""Adding and subtracting it keeps a fading momentum from becoming subnormal, which is slow on many CPUs."""


def padded(length: int) -> int:
    """The length, rounded up to whole blocks."""
    return -(-length // BLOCK) * BLOCK


def chunks(length: int, size: int = CHUNK) -> Iterator[slice]:
    """The chunks of a vector."""
    return (slice(start, min(start + size, length)) for start in range(0, length, size))


def spans(length: int) -> list[slice]:
    """The parts of a vector for `threads.share`."""
    return list(chunks(length, SPAN))


def span_buffer(length: int) -> Vector:
    """Room for the whole blocks of any span of a vector."""
    return np.empty(min(SPAN, padded(length)), np.float32)


@contextmanager
def ieee_arithmetic() -> Iterator[None]:
    """Keep subnormal numbers in this thread, although the user's code may have told the CPU to flush them to zero."""
    with np.errstate(under="ignore"), threads.flushing(False):
        yield


class SquaredLength:
    """Of a vector that comes in consecutive parts. Products of float32 are exact in float64, and cannot overflow."""

    def __init__(self) -> None:
        self._lanes = np.zeros(LANES)

    def add(self, part: Vector) -> Self:
        run(_add_squares(), len(part), part, self._lanes)
        return self

    def total(self) -> float:
        return float(total(self._lanes[:, None])[0])


def weighted_sum(rows: Vector, weights: Array, out: Vector) -> None:
    """out ← Σ wᵢ·rowᵢ, added in float64 from first to last."""
    assert rows.shape == (len(weights), len(out))
    run(_weighted_sum(), len(out), rows, np.ascontiguousarray(weights, np.float64), out, rows=len(rows))


def trimmed_mean(rows: Vector, trimmed: int, out: Vector) -> None:
    """out ← in each coordinate, the mean without so many lowest and highest numbers; see `aggregation.trimming`."""
    assert rows.shape[1:] == out.shape
    kernel = llvm.kernel(llvm.FLOAT32, len(rows), 1, llvm.mean_of_ranks(trimmed, len(rows) - trimmed))
    kernel.bind([row.ctypes.data for row in rows], [out.ctypes.data])(0, len(out))


class Nesterov:
    """m ← inherited·m + g, and then θ ← θ + rate·(g + β·m), in float32.

    Args:
        zeroed: a weight of which θ + g leaves at most this share becomes zero. None: no weight does.
        keeps_unchanged: whether a weight with g = 0 stays as it is. Both kinds lose their momentum.
    """

    def __init__(
        self, inherited: float, beta: float, rate: float, zeroed: float | None, *, keeps_unchanged: bool
    ) -> None:
        self._factors = np.array([inherited, beta, rate, zeroed or 0], np.float32)
        self._kernel = _nesterov(zeroed is not None, keeps_unchanged)

    def __call__(self, weights: Vector, momentum: Vector, direction: Vector) -> None:
        """Move these weights and their momentum. Only the weights may end within a block."""
        assert len(momentum) == len(direction) == padded(len(weights))
        missing = len(direction) - len(weights)
        whole = np.concatenate([weights, np.zeros(missing, np.float32)]) if missing else weights
        run(self._kernel, len(whole), whole, momentum, direction, self._factors)
        if missing:
            weights[:] = whole[:-missing]


def compiled(write: Callable[..., None], arrays: int) -> llvm.Kernel:
    """The kernel whose body is written by `write(builder, rows, length, *addresses of arrays)`."""
    module = ir.Module()
    function = ir.Function(module, ir.FunctionType(llvm.type_answer, llvm.SIGNATURE), "kernel")
    addresses, *_, rows, length = function.args
    builder = ir.IRBuilder(function.append_basic_block())
    write(builder, rows, length, *(load_at(builder, addresses, index, type_pointer) for index in range(arrays)))
    builder.ret(llvm.type_answer(0))
    return llvm.Kernel(str(module))


def run(kernel: llvm.Kernel, length: int, *arrays: NDArray[Any], rows: int = 1) -> None:
    """Call a `compiled` kernel on contiguous arrays, for rows of one or more whole blocks."""
    assert rows > 0
    assert length == padded(length) > 0
    assert all(array.flags.c_contiguous for array in arrays)
    kernel.bind([array.ctypes.data for array in arrays], ())(rows, length)


def for_each(builder: Value, stop: Value, step: int, write: Callable[[Value], object]) -> None:
    """Write a loop over range(0, stop, step), which must not be empty."""

    def body(index: Value, _: list[Value]) -> list[Value]:
        write(index)
        return []

    loop(builder, type_index(0), stop, step, body)


def splat(builder: Value, number: Value, lanes: int) -> Value:
    """A vector with this number in each lane."""
    one = builder.insert_element(ir.VectorType(number.type, 1)(None), number, type_index(0))
    return builder.shuffle_vector(one, one, ir.VectorType(ir.IntType(32), lanes)(None))


def _widened(builder: Value, rows: Value, length: Value, row: Value, position: Value) -> Value:
    address = at(builder, rows, builder.add(builder.mul(row, length), position), _FLOAT)
    return builder.fpext(builder.load(address, typ=_FLOATS, align=1), _DOUBLES)


@cache
def _add_squares() -> llvm.Kernel:
    def write(builder: Value, _: Value, length: Value, row: Value, lanes: Value) -> None:
        def add(position: Value, sums: list[Value]) -> list[Value]:
            numbers = _widened(builder, row, length, type_index(0), position)
            return [builder.fadd(sums[0], builder.fmul(numbers, numbers))]

        (sums,) = loop(builder, type_index(0), length, LANES, add, [builder.load(lanes, typ=_DOUBLES, align=1)])
        builder.store(sums, lanes, align=1)

    return compiled(write, 2)


@cache
def _nesterov(zeroes: bool, keeps_unchanged: bool) -> llvm.Kernel:
    def write(builder: Value, _: Value, length: Value, *arrays: Value) -> None:
        *vectors, factors = arrays
        inherited, beta, rate, share = (splat(builder, load_at(builder, factors, i, _FLOAT), LANES) for i in range(4))
        magnitude = ir.Function(builder.module, ir.FunctionType(_FLOATS, [_FLOATS]), f"llvm.fabs.v{LANES}f32")
        zero = _FLOATS(None)

        def lanes(position: Value) -> None:
            addresses = [at(builder, vector, position, _FLOAT) for vector in vectors]
            w, m, g = (builder.load(address, typ=_FLOATS, align=1) for address in addresses)
            m = builder.fadd(builder.fmul(inherited, m), g)
            m = builder.fsub(builder.fadd(m, _FLOATS(_NEGLIGIBLE)), _FLOATS(_NEGLIGIBLE))
            moved = builder.fadd(w, builder.fmul(builder.fadd(g, builder.fmul(beta, m)), rate))
            if keeps_unchanged:
                still = builder.fcmp_ordered("==", g, zero)
                moved, m = builder.select(still, w, moved), builder.select(still, zero, m)
            if zeroes:
                left, before = builder.call(magnitude, [builder.fadd(w, g)]), builder.call(magnitude, [w])
                gone = builder.fcmp_ordered("<=", left, builder.fmul(share, before))
                moved, m = builder.select(gone, zero, moved), builder.select(gone, zero, m)
            builder.store(moved, addresses[0], align=1)
            builder.store(m, addresses[1], align=1)

        for_each(builder, length, LANES, lanes)

    return compiled(write, 4)


@cache
def _weighted_sum() -> llvm.Kernel:
    return compiled(write_weighted_sum, 3)


def write_weighted_sum(builder: Value, q: Value, length: Value, rows: Value, weights: Value, out: Value) -> None:
    def lanes(position: Value) -> None:
        def add(row: Value, sums: list[Value]) -> list[Value]:
            weight = splat(builder, load_at(builder, weights, row, _DOUBLE), LANES)
            return [builder.fadd(sums[0], builder.fmul(_widened(builder, rows, length, row, position), weight))]

        (sums,) = loop(builder, type_index(0), q, 1, add, [_DOUBLES(None)])
        builder.store(builder.fptrunc(sums, _FLOATS), at(builder, out, position, _FLOAT), align=1)

    for_each(builder, length, LANES, lanes)
