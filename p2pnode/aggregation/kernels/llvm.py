"""Writes and compiles branch-free vector code for rules that act on each coordinate alone, for one n at a time.

A sorting network has no branches, so for a given n it fits into the registers: load a few coordinates of each row,
sort, average, store, continue. Each row is read once. On two cores, reading takes longer than sorting. Compiling takes
0.1 s at n = 26, and a second or two at n = 128.

Floats are sorted as integers: their bits, with the lower bits of negative numbers flipped. Integers have a total order,
with −0 below +0, so the order of the inputs does not matter. One register sorts twice as many bfloat16 values.

Averages are float64 sums in order of rank. Up to 2²⁹ equal float32 values add up exactly, and rounding is monotone. So
no average leaves the range of its inputs, equal values give that value, and nothing overflows.
"""

import ctypes
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cache, lru_cache, partial, reduce
from typing import Any

import llvmlite.binding as llvm
from llvmlite import ir

from p2pnode.aggregation.kernels.sorting_network import comparators

PREFETCH = 128
"""How many coordinates prefetching is ahead. Measured at n = 10, 26, 64: 512 is no better, and 0 is a third slower."""

SUMMED_AT_ONCE = 32
"""Coordinates of weighted sums computed together. Their sums take eight float64 registers, which keeps both multipliers
busy and leaves registers for the inputs."""

KERNELS_MAX = 192
"""Compiled kernels to cache. Each rule, n, f and dtype in use needs one."""

type_pointer, type_index = ir.PointerType(), ir.IntType(64)

Value = Any
"""A value in LLVM's representation, which llvmlite does not type."""

Mean = Callable[["Lanes", list[Value]], list[Value]]
"""Maps the bits of n rows, or of n weighted sums of rows, to the float64 output rows."""


@dataclass(frozen=True, slots=True)
class Format:
    """A float format: its width, and how many a kernel takes at once."""

    bits: int
    lanes: int


FLOAT32, BFLOAT16 = Format(32, 8), Format(16, 16)
"""As many as fill a register of 256 bits."""

SIGNATURE = [type_pointer, type_pointer, type_pointer, type_index, type_index, type_index]
"""Arguments of every kernel: addresses of the input rows and of the output rows, weights, number of input rows, first
coordinate, one past the last."""

type_answer = ir.IntType(8)
"""Return type of every kernel: whether it found NaN or infinity."""


@cache
def widest(form: Format) -> Format:
    """The format for sorting: 16 float32 at once if the CPU has AVX-512. Sums wait for the memory, and gain nothing."""
    return Format(form.bits, 16) if llvm.get_host_cpu_features().get("avx512f") else form


class Kernel:
    """Compiled code that reads the input rows and writes the output rows for a range of coordinates.

    Calls release the interpreter's lock and may run concurrently.
    """

    def __init__(self, assembly: str) -> None:
        llvm.initialize_native_target()
        llvm.initialize_native_asmprinter()
        machine = llvm.Target.from_default_triple().create_target_machine(
            cpu=llvm.get_host_cpu_name(), features=llvm.get_host_cpu_features().flatten(), opt=2
        )
        engine = llvm.create_mcjit_compiler(llvm.parse_assembly(assembly, _context()), machine)
        engine.finalize_object()
        signature = ctypes.CFUNCTYPE(ctypes.c_bool, *[ctypes.c_void_p] * 3, *[ctypes.c_int64] * 3)
        self._call = signature(engine.get_function_address("kernel"))
        vars(self._call)["engine"] = engine  # it owns the code, which a bound call needs after the kernel is dropped

    def bind(
        self, rows: Sequence[int], outs: Sequence[int], weights: Sequence[float] = ()
    ) -> Callable[[int, int], bool]:
        """A function of (start, stop) that computes these coordinates, and returns whether it found NaN or infinity.

        stop − start must be a positive multiple of the format's lanes. `rows` and `outs` are addresses. `weights` are
        (points, rows) in row order, if the kernel takes weighted sums.
        """
        arrays = _addresses(rows), _addresses(outs), (ctypes.c_double * len(weights))(*weights)
        return partial(self._call, *arrays, len(rows))


def _context() -> Any:  # noqa: ANN401
    """A new context of LLVM that reads our pointers, which have no type.

    llvmlite 0.44 offers those only by an environment variable, which would also change numba in the same process.
    """
    if llvm.llvm_version_info < (16,):
        return llvm.ContextRef(llvm.ffi.lib.LLVMPY_ContextCreate(True))
    return llvm.create_context()


def _addresses(rows: Sequence[int]) -> ctypes.Array[ctypes.c_void_p]:
    return (ctypes.c_void_p * len(rows))(*rows)


@lru_cache(KERNELS_MAX)
def kernel(
    form: Format, rows: int, outs: int, mean: Mean, *, points: int | None = None, finds_non_finite: bool = False
) -> Kernel:
    """Compile the loop over the coordinates around a `Mean`, from `rows` input rows to `outs` output rows.

    Args:
        points: number of weighted sums Σⱼ wᵢⱼ·vⱼ that replace the rows, each rounded to the format. None: no sums.
        finds_non_finite: whether to look for NaN and infinity, which the results of some means do not show.
    """
    module = ir.Module()
    function = ir.Function(module, ir.FunctionType(type_answer, SIGNATURE), "kernel")
    inputs, outputs, weights, _, start, stop = function.args
    builder = ir.IRBuilder(function.append_basic_block())
    sources = [load_at(builder, inputs, row, type_pointer) for row in range(rows)]
    targets = [load_at(builder, outputs, row, type_pointer) for row in range(outs)]
    lanes = Lanes(builder, form, weights)

    def body(position: Value, checks: list[Value]) -> list[Value]:
        bits = [lanes.load(source, position) for source in sources]
        taken = bits if points is None else lanes.weighted_sums(bits, points)
        for target, result in zip(targets, mean(lanes, taken), strict=True):
            lanes.store(result, target, position)
        return [reduce(lanes.check, bits[turn :: len(checks)], one) for turn, one in enumerate(checks)]

    # Two sums in turn, since each addition waits for the last one to the same sum.
    checks = loop(builder, start, stop, form.lanes, body, [lanes.zero(wide=False)] * 2 if finds_non_finite else [])
    builder.ret(lanes.is_nan(reduce(builder.fadd, checks)) if finds_non_finite else type_answer(0))
    return Kernel(str(module))


def loop(
    builder: Value,
    start: Value,
    stop: Value,
    step: int,
    body: Callable[[Value, list[Value]], list[Value]],
    carried: Sequence[Value] = (),
) -> list[Value]:
    """Write a loop over range(start, stop, step), which must not be empty, and return the final carried values.

    `body` writes one iteration: it maps the index and the carried values to their next values.
    """
    before, iteration = builder.block, builder.append_basic_block()
    builder.branch(iteration)
    builder.position_at_end(iteration)
    index = builder.phi(type_index)
    values = [builder.phi(value.type) for value in carried]
    results = body(index, values)
    following = builder.add(index, type_index(step))
    for phi, first, later in zip([index, *values], [start, *carried], [following, *results], strict=True):
        phi.add_incoming(first, before)
        phi.add_incoming(later, builder.block)
    after = builder.append_basic_block()
    builder.cbranch(builder.icmp_signed("<", following, stop), iteration, after)
    builder.position_at_end(after)
    return results


@cache
def mean_of_ranks(first: int, stop: int) -> Mean:
    """The mean of the sorted values first, …, stop − 1."""
    return lambda lanes, bits: [lanes.mean(lanes.ranks(bits, first, stop))]


@cache
def mean_around_ranks(first: int, stop: int, keep: int) -> Mean:
    """The mean of the `keep` values nearest to the mean of ranks first, …, stop − 1; ties go to the lower value."""

    def mean(lanes: "Lanes", bits: list[Value]) -> list[Value]:
        ordered = lanes.ranks(bits, 0, len(bits))
        return [lanes.mean(lanes.nearest(ordered, lanes.mean(ordered[first:stop]), keep))]

    return mean


def mean_of_all(lanes: "Lanes", bits: list[Value]) -> list[Value]:
    """The mean, added in the given order."""
    return [lanes.mean([lanes.widen(row) for row in bits])]


def unchanged(lanes: "Lanes", bits: list[Value]) -> list[Value]:
    """All rows as they are."""
    return [lanes.widen(row) for row in bits]


class Lanes:
    """Writes code for the coordinates of one vector register."""

    def __init__(self, builder: Value, form: Format, weights: Value = None) -> None:
        self._builder, self._form, self._weights = builder, form, weights
        self._element = ir.IntType(form.bits)
        self._bits = ir.VectorType(self._element, form.lanes)
        self._word = ir.VectorType(ir.IntType(32), form.lanes)
        self._float = ir.VectorType(ir.FloatType(), form.lanes)
        self._wide = ir.VectorType(ir.DoubleType(), form.lanes)

    def load(self, row: Value, position: Value, *, ahead: bool = True) -> Value:
        """The bits of a row's coordinates. With `ahead`, prefetches later ones."""
        address = at(self._builder, row, position, self._element)
        if ahead:
            prefetch(self._builder, at(self._builder, address, PREFETCH, self._element))
        return self._builder.load(address, typ=self._bits, align=self._form.bits // 8)

    def store(self, wide: Value, row: Value, position: Value) -> None:
        address = at(self._builder, row, position, self._element)
        self._builder.store(self.rounded(wide), address, align=self._form.bits // 8)

    def rounded(self, wide: Value) -> Value:
        """The bits of the nearest values of the format; ties go to even."""
        bits = self._builder.bitcast(self._builder.fptrunc(wide, self._float), self._word)
        if self._form.bits == 16:
            odd = self._builder.and_(self._builder.lshr(bits, self._all(self._word, 16)), self._all(self._word, 1))
            nearest = self._builder.add(bits, self._builder.add(odd, self._all(self._word, 0x7FFF)))
            bits = self._builder.trunc(self._builder.lshr(nearest, self._all(self._word, 16)), self._bits)
        return bits

    def weighted_sums(self, bits: list[Value], points: int) -> list[Value]:
        """The bits of `points` weighted sums of the rows, computed in float64."""
        n, at_once = len(bits), SUMMED_AT_ONCE // self._form.lanes
        if points <= at_once:  # without an inner loop, so that iterations over the coordinates overlap
            totals = [self.zero()] * points
            for row, each in enumerate(bits):
                totals = self._add_row(
                    totals, self.widen(each), [type_index(point * n + row) for point in range(points)]
                )
            return [self.rounded(total) for total in totals]
        with self._builder.goto_entry_block():
            table = self._builder.alloca(self._wide, n)
        for row, each in enumerate(bits):
            self._builder.store(self.widen(each), at(self._builder, table, row, self._wide))
        sums = []
        for first in range(0, points, at_once):
            some = range(first, min(first + at_once, points))

            def add_row(row: Value, totals: list[Value], some: range = some) -> list[Value]:
                places = [self._builder.add(row, type_index(point * n)) for point in some]
                return self._add_row(totals, load_at(self._builder, table, row, self._wide), places)

            totals = loop(self._builder, type_index(0), type_index(n), 1, add_row, [self.zero()] * len(some))
            sums += [self.rounded(total) for total in totals]
        return sums

    def _add_row(self, totals: list[Value], wide: Value, places: list[Value]) -> list[Value]:
        return [self.add(total, wide, place) for total, place in zip(totals, places, strict=True)]

    def check(self, zeros: Value, bits: Value) -> Value:
        """Adds zero times the row: zeros stay zeros while all numbers are finite, and become NaN otherwise."""
        product = self._builder.fmul(self.floats(bits), self._all(self._float, 0.0), flags=("contract",))
        return self._builder.fadd(zeros, product, flags=("contract",))

    def is_nan(self, values: Value) -> Value:
        """Whether any of these float32 values is NaN."""
        found = self._builder.fcmp_unordered("uno", values, values)
        lanes = [self._builder.extract_element(found, ir.IntType(32)(lane)) for lane in range(self._form.lanes)]
        return self._builder.zext(reduce(self._builder.or_, lanes), type_answer)

    def ranks(self, bits: list[Value], first: int, stop: int) -> list[Value]:
        """The sorted values first, …, stop − 1, in float64."""
        wires = [self._key(row) for row in bits]
        for low, high, wants_low, wants_high in comparators(len(bits), first, stop, ordered=True):
            one, other = wires[low], wires[high]
            below = self._builder.icmp_signed("<", one, other)
            if wants_low:
                wires[low] = self._builder.select(below, one, other)
            if wants_high:
                wires[high] = self._builder.select(below, other, one)
        return [self.widen(self._key(wire)) for wire in wires[first:stop]]

    def nearest(self, ordered: list[Value], centre: Value, keep: int) -> list[Value]:
        """The `keep` sorted values nearest to the centre: a window that moves up while that is nearer."""
        values, moves = list(ordered), None
        for low in range(len(values) - keep):
            high = low + keep
            below, above = self._builder.fsub(centre, values[low]), self._builder.fsub(values[high], centre)
            nearer = self._builder.fcmp_ordered(">", below, above)
            moves = nearer if moves is None else self._builder.and_(moves, nearer)
            # Where the window stays, its lowest value replaces the one above it. So the last `keep` are the result.
            values[high] = self._builder.select(moves, values[high], values[low])
        return values[-keep:]

    def mean(self, values: list[Value]) -> Value:
        """The mean of float64 vectors, added in the given order."""
        total = reduce(self._builder.fadd, values)
        return self._builder.fdiv(total, self._all(self._wide, float(len(values))))

    def zero(self, *, wide: bool = True) -> Value:
        """Zeros, in float64 or else float32."""
        return self._all(self._wide if wide else self._float, 0.0)

    def add(self, total: Value, wide: Value, weight: Value) -> Value:
        """`total` plus the float64 vector `wide` times the weight at index `weight`."""
        number = load_at(self._builder, self._weights, weight, ir.DoubleType())
        one = self._builder.insert_element(ir.Constant(self._wide, ir.Undefined), number, ir.IntType(32)(0))
        factor = self._builder.shuffle_vector(one, one, self._all(self._word, 0))
        return self._builder.fadd(total, self._builder.fmul(wide, factor, flags=("contract",)), flags=("contract",))

    def widen(self, bits: Value) -> Value:
        """The float64 values of these bits."""
        return self._builder.fpext(self.floats(bits), self._wide)

    def add_square(self, total: Value, root: Value) -> Value:
        """`total` plus the square of `root`."""
        square = self._builder.fmul(root, root, flags=("contract",))
        return self._builder.fadd(total, square, flags=("contract",))

    def sum(self, values: Value) -> Value:
        """The sum of all lanes in float64, by adding halves."""
        if values.type == self._float:
            values = self._builder.fpext(values, self._wide)
        while (count := values.type.count) > 1:
            low, high = (
                self._builder.shuffle_vector(
                    values, values, ir.Constant(ir.VectorType(ir.IntType(32), count // 2), half)
                )
                for half in (list(range(count // 2)), list(range(count // 2, count)))
            )
            values = self._builder.fadd(low, high)
        return self._builder.extract_element(values, ir.IntType(32)(0))

    def floats(self, bits: Value) -> Value:
        """The float32 values of these bits."""
        if self._form.bits == 16:
            bits = self._builder.shl(self._builder.zext(bits, self._word), self._all(self._word, 16))
        return self._builder.bitcast(bits, self._float)

    def _key(self, bits: Value) -> Value:
        """Converts bits to integers in the order of the floats, and back."""
        sign = self._builder.ashr(bits, self._all(self._bits, self._form.bits - 1))
        magnitude = self._all(self._bits, (1 << self._form.bits - 1) - 1)
        return self._builder.xor(bits, self._builder.and_(sign, magnitude))

    def _all(self, kind: Value, number: float) -> Value:
        return ir.Constant(kind, [number] * self._form.lanes)


def at(builder: Value, base: Value, index: Value, element: Value) -> Value:
    """The address of an array element. The index is a Python number or a run-time value."""
    return builder.gep(base, [type_index(index) if isinstance(index, int) else index], source_etype=element)


def prefetch(builder: Value, address: Value) -> None:
    """Fetch a cache line. The address may be invalid."""
    signature = ir.FunctionType(ir.VoidType(), [type_pointer, *[ir.IntType(32)] * 3])
    arguments = [ir.IntType(32)(flag) for flag in (0, 3, 1)]  # to read, to keep close, as data
    builder.call(builder.module.declare_intrinsic("llvm.prefetch.p0", fnty=signature), [address, *arguments])


def load_at(builder: Value, base: Value, index: Value, element: Value) -> Value:
    return builder.load(at(builder, base, index, element), typ=element)
