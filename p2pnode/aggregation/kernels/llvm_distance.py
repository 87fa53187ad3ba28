"""Loops over the differences of whole rows, for any number of rows, compiled by LLVM.

For all pairs, one row is compared with four others at a time, so most numbers are read from registers, and in blocks,
so the rest comes from the cache. A difference and its square take half a cycle each for eight coordinates.
"""

from collections.abc import Callable

from llvmlite import ir

from p2pnode.aggregation.kernels.llvm import (
    SIGNATURE,
    Format,
    Kernel,
    Lanes,
    Value,
    at,
    cached,
    load_at,
    loop,
    type_answer,
    type_index,
    type_pointer,
)

LANES = 16
"""Coordinates at a time. Four sums of two registers each keep both multipliers busy, whose results take four cycles."""

BLOCK = 1024
"""Coordinates whose squares are summed in float32 before they are added in float64. Each lane adds 64 of them, so the
relative error is at most 4e-6. Measured at q = 10, 26, 64: the rows of a block fit into the second-level cache."""

OTHERS = 4

LEAST, MOST = 1e-30, 1e38
"""Float32 sums of BLOCK squares within these bounds lost nothing relevant to underflow, where each square is off by at
most 7e-46, or to overflow. Other sums are computed again in float64."""

type_number = ir.DoubleType()


@cached
def pairs(bits: int) -> Kernel:
    """Adds ‖vᵢ − vⱼ‖² to number i·(q + OTHERS) + j of the first output row, for i < j < q. Other numbers are undefined.

    Needs q ≥ 2 rows. Every pair takes the same operations, whatever its position.
    """
    module = ir.Module()
    exact = _sum_in_float64(module, bits)

    def write(builder: Value, inputs: Value, sums: Value, q: Value, start: Value, stop: Value) -> None:
        last = builder.sub(q, type_index(1))

        def one_block(begin: Value, _: list[Value]) -> list[Value]:
            end = _lesser(builder, builder.add(begin, type_index(BLOCK)), stop)

            def one_row(one: Value, _: list[Value]) -> list[Value]:
                line = builder.mul(one, builder.add(q, type_index(OTHERS)))
                mine = load_at(builder, inputs, one, type_pointer)

                def four_others(first: Value, _: list[Value]) -> list[Value]:
                    # At the end, the last row replaces missing ones.
                    others = [builder.add(first, type_index(place)) for place in range(OTHERS)]
                    rows = [load_at(builder, inputs, _lesser(builder, other, last), type_pointer) for other in others]
                    totals = _in_float32(builder, bits, mine, rows, begin, end)
                    for other, row, total in zip(others, rows, totals, strict=True):
                        safe = _if_safe(builder, total, exact, [row, mine, begin, end])
                        _add(builder, at(builder, sums, builder.add(line, other), type_number), safe)
                    return []

                loop(builder, builder.add(one, type_index(1)), q, OTHERS, four_others)
                return []

            loop(builder, type_index(0), last, 1, one_row)
            return []

        loop(builder, start, stop, BLOCK, one_block)

    return _kernel(module, write)


@cached
def of_each_row(bits: int, *, norms: bool) -> Kernel:
    """Adds ‖vⱼ‖² if `norms`, else ‖vⱼ − v₀‖², to number j < q of the first output row, in float64."""
    module = ir.Module()
    exact = _sum_in_float64(module, bits, norms=norms)

    def write(builder: Value, inputs: Value, sums: Value, q: Value, start: Value, stop: Value) -> None:
        first = load_at(builder, inputs, 0, type_pointer)

        def one_block(begin: Value, _: list[Value]) -> list[Value]:
            end = _lesser(builder, builder.add(begin, type_index(BLOCK)), stop)

            def one_row(row: Value, _: list[Value]) -> list[Value]:
                total = builder.call(exact, [load_at(builder, inputs, row, type_pointer), first, begin, end])
                _add(builder, at(builder, sums, row, type_number), total)
                return []

            loop(builder, type_index(0), q, 1, one_row)
            return []

        loop(builder, start, stop, BLOCK, one_block)

    return _kernel(module, write)


def _kernel(module: ir.Module, write: Callable[[Value, Value, Value, Value, Value, Value], None]) -> Kernel:
    """Compile a kernel whose code `write` adds: (builder, input rows, first output row, q, start, stop)."""
    function = ir.Function(module, ir.FunctionType(type_answer, SIGNATURE), "kernel")
    inputs, outputs, _, q, start, stop = function.args
    builder = ir.IRBuilder(function.append_basic_block())
    write(builder, inputs, load_at(builder, outputs, 0, type_pointer), q, start, stop)
    builder.ret(type_answer(0))
    return Kernel(str(module))


def _sum_in_float64(module: ir.Module, bits: int, *, norms: bool = False) -> ir.Function:
    """‖v − w‖², or ‖v‖² if `norms`, over some coordinates. It neither overflows nor underflows for float32 values."""
    arguments = [type_pointer, type_pointer, type_index, type_index]
    function = ir.Function(module, ir.FunctionType(type_number, arguments), "sum_in_float64")
    one, other, start, stop = function.args
    builder = ir.IRBuilder(function.append_basic_block())
    lanes = Lanes(builder, Format(bits, LANES))

    def body(position: Value, totals: list[Value]) -> list[Value]:
        root = lanes.widen(lanes.load(one, position))
        if not norms:
            root = builder.fsub(root, lanes.widen(lanes.load(other, position)))
        return [lanes.add_square(totals[0], root)]

    builder.ret(lanes.sum(loop(builder, start, stop, LANES, body, [lanes.zero()])[0]))
    return function


def _in_float32(builder: Value, bits: int, mine: Value, rows: list[Value], start: Value, stop: Value) -> list[Value]:
    """‖v − w‖² between one row and some others over at most BLOCK coordinates, summed in float32."""
    lanes = Lanes(builder, Format(bits, LANES))

    def body(position: Value, totals: list[Value]) -> list[Value]:
        first, *others = (lanes.floats(lanes.load(row, position, ahead=False)) for row in (mine, *rows))
        return [
            lanes.add_square(total, builder.fsub(first, other)) for total, other in zip(totals, others, strict=True)
        ]

    totals = loop(builder, start, stop, LANES, body, [lanes.zero(wide=False)] * len(rows))
    return [lanes.sum(total) for total in totals]


def _if_safe(builder: Value, total: Value, exact: ir.Function, arguments: list[Value]) -> Value:
    """The float32 sum if it is between LEAST and MOST, else the exact one."""
    before = builder.block
    small = builder.fcmp_ordered("<", total, type_number(LEAST))
    with builder.if_then(builder.or_(small, builder.fcmp_ordered(">", total, type_number(MOST))), likely=False):
        again, other = builder.call(exact, arguments), builder.block
    result = builder.phi(type_number)
    result.add_incoming(total, before)
    result.add_incoming(again, other)
    return result


def _lesser(builder: Value, one: Value, other: Value) -> Value:
    return builder.select(builder.icmp_signed("<", one, other), one, other)


def _add(builder: Value, place: Value, number: Value) -> None:
    builder.store(builder.fadd(builder.load(place, typ=type_number), number), place)
