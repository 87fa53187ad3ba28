"""Compiles the pass by which a judge folds a span of a vector; see `p2pnode.defence.stages.fold`.

Rows of a matrix that have the same place are added first, with vector instructions. Only their sum is then scattered to
the places of its columns, one number at a time.
"""

from typing import NamedTuple

import numpy as np
from llvmlite import ir
from numpy.typing import NDArray

from p2pnode.aggregation.kernels import llvm
from p2pnode.aggregation.kernels.llvm import Value, at, load_at, loop, splat, type_index
from p2pnode.arrays.vectors import Vector
from p2pnode.updates.decoding import for_parts
from p2pnode.updates.kernels import BLOCK, compiled, for_each, run

STRIP = 64
"""So many columns are added up at once. The kernel reads up to as many numbers beyond the end of a row."""

_BYTE, _WORD, _FLOAT = ir.IntType(8), ir.IntType(32), ir.FloatType()
_FLOATS = ir.VectorType(_FLOAT, STRIP)


class Side(NamedTuple):
    """Some rows or columns of a matrix, each with a place and with the sign that it gives its numbers."""

    places: NDArray[np.int32]
    signs: NDArray[np.int8]


class Groups(NamedTuple):
    """The rows of one span, in groups that belong to the same matrix and are folded to the same row.

    Args:
        rows: where each row begins in the span, group by group.
        table: for each group, its first index in `rows`, the index after its last, the number of its columns, the
            index of the first of these among all columns, and the place of its folded row.
    """

    rows: Side
    table: NDArray[np.int64]

    def add(self, numbers: Vector, columns: Side, sums: Vector) -> None:
        """Folds the span's `numbers`, which `STRIP` further ones must follow, and adds the result to `sums`."""
        strip = np.empty(STRIP, np.float32)
        run(_kernel(), BLOCK, self.table, *self.rows, *columns, numbers, strip, sums, rows=len(self.table))


@llvm.cached
def _kernel() -> llvm.Kernel:
    def write(builder: Value, count: Value, _: Value, *arrays: Value) -> None:
        table, starts, row_signs, places, column_signs, numbers, strip, sums = arrays

        def sign(signs: Value, index: Value) -> Value:
            return builder.sitofp(load_at(builder, signs, index, _BYTE), _FLOAT)

        def group(index: Value) -> None:
            fields = at(builder, table, index, ir.ArrayType(type_index, 5))
            first, stop, width, first_column, place = (load_at(builder, fields, i, type_index) for i in range(5))
            folded_row = at(builder, sums, place, _FLOAT)

            def columns(column: Value, taken: Value) -> None:
                def add(row: Value, total: list[Value]) -> list[Value]:
                    address = at(
                        builder, at(builder, numbers, column, _FLOAT), load_at(builder, starts, row, _WORD), _FLOAT
                    )
                    for offset in range(STRIP, 2 * STRIP, 16):
                        llvm.prefetch(builder, at(builder, address, offset, _FLOAT))
                    signs = splat(builder, sign(row_signs, row), STRIP)
                    return [builder.fadd(total[0], builder.fmul(builder.load(address, typ=_FLOATS, align=1), signs))]

                def scatter(lane: Value) -> None:
                    own = builder.add(builder.add(first_column, column), lane)
                    target = at(builder, folded_row, load_at(builder, places, own, _WORD), _FLOAT)
                    number = builder.fmul(load_at(builder, strip, lane, _FLOAT), sign(column_signs, own))
                    builder.store(builder.fadd(builder.load(target, typ=_FLOAT), number), target)

                builder.store(*loop(builder, first, stop, 1, add, [_FLOATS(None)]), strip, align=1)
                for_each(builder, taken, 1, scatter)

            for_parts(builder, width, STRIP, columns)

        for_each(builder, count, 1, group)

    return compiled(write, 8)
