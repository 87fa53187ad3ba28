"""Compiles and runs the rotated trimmed mean on the CPU. It repeats the arithmetic of `rules.rotated`, step by step.

The kernel reads each row once, tile by tile. A tile's values lie in 16 distant places of each of n rows, which are too
many for the CPU to read side by side. So the kernel first copies them into scratch memory that fits into the cache.
There it rotates, trims and rotates back, with one block in each lane of a register. It then copies the result out.
"""

from collections.abc import Callable, Sequence
from functools import lru_cache, partial, reduce
from typing import Any

import numpy as np
import torch
from llvmlite import ir
from numpy.typing import NDArray
from torch import Tensor

from p2pnode.aggregation.basis import BLOCK, PERIOD, SIGNS, Basis, Tile
from p2pnode.aggregation.guide import Guide
from p2pnode.aggregation.kernels import cpu, llvm, wire_rows
from p2pnode.aggregation.kernels.llvm import Value, type_index, type_pointer
from p2pnode.aggregation.kernels.sorting_network import comparators
from p2pnode.aggregation.rows import Rows, each
from p2pnode.arrays.vectors import Vector, WireVector, length_of
from p2pnode.protocols.committee import honest_majority_quorum

TILE = 256
"""A tile has at most this many blocks. A thread's scratch memory is then 16 KiB for each row."""

SHARE_MIN = 16
"""A thread takes at least this many tiles at once, which outweighs the cost of a call."""

TABLES_MAX = 256
"""This many tables of tiles stay in the cache. Each slice of a model needs one."""

type Table = NDArray[np.int64]
"""A table has the fields of one tile in each row."""

_SIGNS = np.tile(SIGNS, 2)
"""This holds two periods of the signs, so that a register can be loaded from any position of the first."""


def trimmed_blocks(vectors: Rows, f: int, basis: Basis, guide: Guide | None = None) -> Tensor | None:
    """Returns a vector with the rule's result in all blocks. Its unrotated values are not set.

    The vectors must pass `dispatch.fits_cpu`. Returns None if a block of theirs or of the result is not finite.
    """
    rows, out = each(vectors), cpu.empty(1, vectors[0])[0]
    return out if _fill(out, cpu.addresses(rows), len(rows), f, basis, guide, None) else None


def trimmed_wire_blocks(rows: list[WireVector], f: int, basis: Basis, guide: Guide | None = None) -> Vector | None:
    """Does the same for finite vectors of a short wire, which it reads in place. The result is float32."""
    rows, out = [*map(np.ascontiguousarray, rows)], np.empty(basis.length, np.float32)
    assert {(row.dtype, length_of(row)) for row in rows} == {(rows[0].dtype, basis.length)}
    is_finite = _fill(torch.from_numpy(out), wire_rows.addresses(rows), len(rows), f, basis, guide, rows[0].dtype)
    return out if is_finite else None


def _fill(
    out: Tensor, inputs: Sequence[int], n: int, f: int, basis: Basis, guide: Guide | None, wire: np.dtype[Any] | None
) -> bool:
    """Runs the kernel on the n rows at these addresses, and returns whether all values were finite."""
    form, found = llvm.widest(cpu.FORMATS[out.dtype]), []
    weights, spare = (np.zeros(n, np.float32), 0) if guide is None else (2 * guide.weights, guide.spare)

    def run(kernel: llvm.Kernel, tiles: Table, start: int, stop: int) -> None:
        scratch = out.new_empty(TILE * _slots(n), dtype=torch.float32)
        tables = (one.ctypes.data for one in (tiles, _SIGNS, weights))
        call = kernel.bind(inputs, [*cpu.addresses([out, scratch]), *tables])
        found.append(call(start // (BLOCK * TILE), stop // (BLOCK * TILE)))

    for lanes, tiles in _tables(basis, form.lanes).items():
        work = partial(run, _kernel(llvm.Format(form.bits, lanes), n, f, wire, spare), tiles)
        share = max(SHARE_MIN, -(-len(tiles) // (cpu.SHARES_PER_THREAD * torch.get_num_threads())))
        cpu.spread(work, n, len(tiles) * BLOCK * TILE, share * BLOCK * TILE)
    return not any(found)


@lru_cache(TABLES_MAX)
def _tables(basis: Basis, lanes: int) -> dict[int, Table]:
    """Returns the tiles by the number of lanes of their kernel. Pieces too short for a register take a single lane."""
    tables: dict[int, list[Tile]] = {}
    for tile in basis.tiles(TILE):
        tables.setdefault(lanes if tile.width >= lanes else 1, []).append(tile)
    return {count: np.array(tiles, np.int64) for count, tiles in tables.items()}


def _slots(n: int) -> int:
    """Returns how many numbers of scratch memory a block takes, for n rows and two copies of the origin.

    One more makes the count odd, so that consecutive registers fall into different sets of the cache.
    """
    return BLOCK * (n + 2) + 1


@llvm.cached
def _kernel(form: llvm.Format, n: int, f: int, wire: np.dtype[Any] | None = None, spare: int = 0) -> llvm.Kernel:
    """Compiles a kernel for n rows, whose start and stop count tiles. Without a `wire`, they have the result's form.

    In place of output rows, it takes the addresses of the result, the scratch memory, the tiles, the signs and twice
    the weights of a `Guide`. It reads these only if that has `spare` rows.
    """
    module = ir.Module()
    function = ir.Function(module, ir.FunctionType(llvm.type_answer, llvm.SIGNATURE), "kernel")
    _Generator(function, form, n, f, wire, spare).emit()
    return llvm.Kernel(str(module))


class _Generator:
    """Emits the code of one kernel. Each method's docstring says what the emitted code does.

    A `position` is that of a register's first block in the pieces. In the scratch memory, the origin follows
    the n rows twice: row n is rotated with them, and row n+1 stays as it is.
    """

    def __init__(
        self, function: Value, form: llvm.Format, n: int, f: int, wire: np.dtype[Any] | None, spare: int
    ) -> None:
        self._form, self._n, self._f, self._wire, self._spare = form, n, f, wire, spare
        self._code = code = ir.IRBuilder(function.append_basic_block())
        self._lanes, self._floats = llvm.Lanes(code, form), ir.VectorType(ir.FloatType(), form.lanes)
        inputs, outputs, _, _, self._first_tile, self._stop_tile = function.args
        self._rows = [llvm.load_at(code, inputs, row, type_pointer) for row in range(n)]
        self._scales = [llvm.load_at(code, inputs, n + row, type_pointer) for row in range(n) if wire is not None]
        self._out, self._scratch, self._tiles, self._signs, weights = (
            llvm.load_at(code, outputs, index, type_pointer) for index in range(5)
        )
        self._weights = [
            llvm.splat(code, llvm.load_at(code, weights, row, ir.FloatType()), form.lanes) for row in range(n) if spare
        ]

    def emit(self) -> None:
        """Processes the tiles, and returns whether a value was not finite."""
        zeros = [self._all(0.0)]
        (check,) = llvm.loop(self._code, self._first_tile, self._stop_tile, 1, self._process, zeros)
        self._code.ret(self._lanes.is_nan(check))

    def _process(self, index: Value, checks: list[Value]) -> list[Value]:
        """Processes one tile. The `checks` stay zero while all values are finite, as in `Lanes.check`."""
        entry = llvm.at(self._code, self._tiles, index, ir.ArrayType(type_index, len(Tile._fields)))
        tile = Tile(*(llvm.load_at(self._code, entry, field, type_index) for field in range(len(Tile._fields))))
        positions = partial(llvm.loop, self._code, tile.first, tile.stop, self._form.lanes)
        self._repeat(BLOCK, lambda piece, _: positions(partial(self._read, tile, piece)), [])
        checks = positions(self._aggregate, checks)
        return self._repeat(BLOCK, lambda piece, held: positions(partial(self._write, tile, piece), held), checks)

    def _read(self, tile: Tile, piece: Value, position: Value, _: list[Value]) -> list[Value]:
        """Finds the origin, and puts it into the scratch memory with the rows, which get their signs and scale."""
        code, (index, signs) = self._code, self._locate(tile, piece, position)
        values = [self._load(row, index) for row in range(self._n)]
        self._prefetch(
            self._rows, self._form.bits if self._wire is None else 8 * self._wire.itemsize, tile, piece, index
        )
        (origin,) = self._ranks(values[: honest_majority_quorum(self._f)])
        scale = code.fmul(signs, self._all(1 / (2 * BLOCK)))
        scaled = [code.fmul(value, scale) for value in (*values, origin)]
        for row, value in enumerate([*scaled, code.fadd(origin, self._all(0.0))]):
            self._put(value, position, row, piece)
        return []

    def _load(self, row: int, index: Value) -> Value:
        if self._wire is None:
            return self._lanes.floats(self._lanes.load(self._rows[row], index, ahead=False))
        return wire_rows.load(self._code, self._wire, self._form.lanes, self._rows[row], self._scales[row], index)

    def _aggregate(self, position: Value, checks: list[Value]) -> list[Value]:
        """Rotates each row, writes their trimmed mean less the origin over row 0, and rotates that row back."""

        def rotate(row: Value, held: list[Value]) -> list[Value]:
            total = self._hadamard(position, row)  # It cannot overflow, so it is finite if all its terms are.
            return [self._code.fadd(held[0], self._code.fmul(total, self._all(0.0)))]

        def trim(piece: Value, _: list[Value]) -> list[Value]:
            *values, origin = (self._get(position, row, piece) for row in range(self._n + 1))
            kept = [self._code.fsub(one, origin) for one in self._ranks(values)]
            result = self._guided(values, origin, kept) if self._spare else self._twice_the_mean(kept)
            self._put(result, position, 0, piece)
            return []

        checks = self._repeat(self._n + 1, rotate, checks)
        self._repeat(BLOCK, trim, [])
        self._hadamard(position, 0)
        return checks

    def _guided(self, values: list[Value], origin: Value, kept: list[Value]) -> Value:
        """Returns twice the weighted mean of the values less the origin, within the bounds that the kept ones set."""
        code = self._code
        mean = reduce(code.fadd, map(code.fmul, (code.fsub(one, origin) for one in values), self._weights))
        low, high = self._twice_the_mean(kept[: -self._spare]), self._twice_the_mean(kept[self._spare :])
        mean = code.select(code.fcmp_ordered("<", mean, low), low, mean)
        return code.select(code.fcmp_ordered(">", mean, high), high, mean)

    def _twice_the_mean(self, values: list[Value]) -> Value:
        return self._code.fmul(reduce(self._code.fadd, values), self._all(2 / len(values)))

    def _write(self, tile: Tile, piece: Value, position: Value, checks: list[Value]) -> list[Value]:
        """Adds row 0 to the origin, and stores the sum in the result."""
        code, (index, signs) = self._code, self._locate(tile, piece, position)
        result = code.fadd(self._get(position, self._n + 1, piece), code.fmul(self._get(position, 0, piece), signs))
        wide = code.fpext(result, ir.VectorType(ir.DoubleType(), self._form.lanes))
        self._lanes.store(wide, self._out, index)
        self._prefetch([self._out], self._form.bits, tile, piece, index)
        return [self._lanes.check(checks[0], self._lanes.rounded(wide))]

    def _locate(self, tile: Tile, piece: Value, position: Value) -> tuple[Value, Value]:
        """Returns a register's index in the rows, and its signs. A piece's last register overlaps the one before."""
        code = self._code
        last = code.sub(tile.width, type_index(self._form.lanes))
        position = code.select(code.icmp_signed("<", position, last), position, last)
        sign = code.add(code.mul(piece, type_index(2 * PERIOD)), code.urem(position, type_index(PERIOD)))
        signs = code.load(llvm.at(code, self._signs, sign, ir.FloatType()), typ=self._floats, align=4)
        return code.add(code.add(tile.start, code.mul(piece, tile.width)), position), signs

    def _prefetch(self, rows: list[Value], bits: int, tile: Tile, piece: Value, index: Value) -> None:
        """Fetches the same position of the next piece early. After the last piece comes the next tile's first."""
        code = self._code
        back = code.sub(type_index(TILE), code.mul(piece, tile.width))
        ahead = code.add(index, code.select(code.icmp_signed("<", piece, type_index(BLOCK - 1)), tile.width, back))
        for row in rows:
            llvm.prefetch(code, llvm.at(code, row, ahead, ir.IntType(bits)))

    def _hadamard(self, position: Value, row: Value) -> Value:
        """Transforms a row of the scratch memory in place, and returns its first coordinate, the sum of its values."""
        values = [self._get(position, row, piece) for piece in range(BLOCK)]
        for _ in range(BLOCK.bit_length() - 1):
            even, odd = values[::2], values[1::2]
            values = [*map(self._code.fadd, even, odd), *map(self._code.fsub, even, odd)]
        for piece, value in enumerate(values):
            self._put(value, position, row, piece)
        return values[0]

    def _ranks(self, values: list[Value]) -> list[Value]:
        """Returns the values of each lane in ascending order, without the f lowest and the f highest."""
        code, wires, stop = self._code, list(values), len(values) - self._f
        for low, high, _, _ in comparators(len(wires), self._f, stop, ordered=True):
            a, b = wires[low], wires[high]
            wires[low], wires[high] = (code.select(code.fcmp_ordered(order, a, b), a, b) for order in "<>")
        return wires[self._f : stop]

    def _get(self, position: Value, row: Value, piece: Value) -> Value:
        return self._code.load(self._slot(position, row, piece), typ=self._floats, align=4)

    def _put(self, value: Value, position: Value, row: Value, piece: Value) -> None:
        self._code.store(value, self._slot(position, row, piece), align=4)

    def _slot(self, position: Value, row: Value, piece: Value) -> Value:
        """Returns an address in the scratch memory, which is ordered by register, then by row, then by piece."""
        code, block = self._code, ir.ArrayType(ir.FloatType(), _slots(self._n))
        rows = llvm.at(code, self._scratch, code.urem(position, type_index(TILE)), block)
        return llvm.at(code, llvm.at(code, rows, row, ir.ArrayType(self._floats, BLOCK)), piece, self._floats)

    def _repeat(self, count: int, body: Callable[..., list[Value]], carried: list[Value]) -> list[Value]:
        return llvm.loop(self._code, type_index(0), type_index(count), 1, body, carried)

    def _all(self, number: float) -> Value:
        return ir.Constant(self._floats, [number] * self._form.lanes)
