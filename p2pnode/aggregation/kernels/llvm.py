"""Generates and compiles branch-free SIMD code for aggregation rules that act on each coordinate alone, such as the
median.

Each kernel serves one number n of input vectors, called rows. A sorting network has no branches, so for a given n it
fits into the registers: the kernel loads a few coordinates of each row, sorts them, averages, stores, and continues.
Each row is read once. On two cores, reading takes longer than sorting. Compiling takes 0.1 s at n = 26, and a second or
two at n = 128.

Floats are sorted as integers: by their bits, with the lower bits of negative numbers flipped. Integers have a total
order, with −0 below +0, so the order of the inputs does not matter. One register sorts twice as many bfloat16 values.

Averages are float64 sums in order of rank. Up to 2²⁹ equal float32 values add up exactly, and rounding is monotone. So
no average leaves the range of its inputs, equal values give that value, and nothing overflows.

The kernels of `p2pnode.updates` and `p2pnode.masking` also use this module's `Kernel`, its cache, and its helpers for
loops and addresses.
"""

import ctypes
import os
import threading
import weakref
from collections.abc import Callable, Hashable, Sequence
from dataclasses import dataclass
from functools import cache, lru_cache, partial, reduce, wraps
from typing import Any, cast

import llvmlite.binding as llvm
from llvmlite import ir

from p2pnode.aggregation.kernels.sorting_network import comparators

PREFETCH = 128
"""The number of coordinates by which a kernel prefetches ahead of those that it loads.

In measurements with 10, 26 and 64 rows, 512 was no better, and 0 was a third slower.
"""

_AHEAD_BYTES = 2048
"""The distance of `prefetch_ahead`."""

SUMMED_AT_ONCE = 32
"""The number of float64 totals (weighted sums times coordinates) that a kernel accumulates together.

They take eight registers, which keeps both of the CPU's multipliers busy and leaves registers for the inputs.
"""

KERNELS_MAX = 192
"""The most results that one `cached` function keeps. Each combination of rule, n, f and dtype needs one kernel."""

_LOCK = threading.RLock()
"""A thread holds this lock while it generates code or calls LLVM. It needs none to run a kernel."""

# A fork waits for the lock. Otherwise the child could inherit LLVM in the middle of a call, with llvmlite's own lock
# held by a thread that the child lacks.
os.register_at_fork(before=_LOCK.acquire, after_in_parent=_LOCK.release, after_in_child=_LOCK.release)


type_pointer, type_index = ir.PointerType(), ir.IntType(64)

Value = Any
"""The type of an object of LLVM's intermediate representation, such as a value or a builder. llvmlite has no
annotations.
"""

Mean = Callable[["Lanes", list[Value]], list[Value]]
"""The type of a function that emits the code of a coordinate-wise rule, such as a trimmed mean.

It receives a code generator and the raw bits of n input rows, or of n weighted sums of them. It returns the output rows
in float64.
"""


@dataclass(frozen=True, slots=True)
class Format:
    """The floating-point format of a kernel's rows: the `bits` of one number, and how many numbers (`lanes`) it takes
    at once.
    """

    bits: int
    lanes: int


FLOAT32, BFLOAT16 = Format(32, 8), Format(16, 16)
"""The formats float32 and bfloat16, each with as many lanes as fill a register of 256 bits."""

SIGNATURE = [type_pointer, type_pointer, type_pointer, type_index, type_index, type_index]
"""The LLVM types of the arguments that every compiled kernel takes.

In order, they are the table of the input rows' addresses, the table of the output rows' addresses, the weights, the
number of input rows, the first coordinate, and one past the last coordinate.
"""

type_answer = ir.IntType(8)
"""The LLVM type of every kernel's result, a flag that says whether the kernel found NaN or infinity."""


@cache
def widest(form: Format) -> Format:
    """Returns this format with 16 lanes if the CPU has AVX-512, and unchanged otherwise.

    Sorting gains from taking 16 float32 at once. Plain sums wait for the memory, and gain nothing.
    """
    with _LOCK:
        return Format(form.bits, 16) if llvm.get_host_cpu_features().get("avx512f") else form


def cached[**Arguments, Code](make: Callable[Arguments, Code]) -> Callable[Arguments, Code]:
    """Caches a function that returns a kernel or a code generator, for its last `KERNELS_MAX` different arguments.

    Threads that ask for the same result at once share one call, which `lru_cache` alone does not ensure. A thread that
    finds its result in the cache never waits for a compilation.
    """
    alive = weakref.WeakValueDictionary[Hashable, Code]()

    @wraps(make)
    def once(*args: Arguments.args, **kwargs: Arguments.kwargs) -> Code:
        key = (args, *kwargs.items())
        with _LOCK:
            if (code := alive.get(key)) is None:
                code = alive[key] = make(*args, **kwargs)
            return code

    return cast(Callable[Arguments, Code], lru_cache(KERNELS_MAX)(once))


class Kernel:
    """A function that is compiled for this CPU from LLVM `assembly`. It reads input rows and writes output rows for a
    range of coordinates.

    `bind` makes it callable. Calls release the interpreter's lock and may run concurrently.
    """

    def __init__(self, assembly: str) -> None:
        signature = ctypes.CFUNCTYPE(ctypes.c_bool, *[ctypes.c_void_p] * 3, *[ctypes.c_int64] * 3)
        with _LOCK:
            context = llvm.create_context()
            try:
                engine = _compile(assembly, context)
                self._call = signature(engine.get_function_address("kernel"))
                # The engine owns the machine code, which a bound call still needs after this object is dropped.
                weakref.finalize(self._call, _dispose, engine, context).atexit = False
            except BaseException:
                # After a Ctrl-C, the traceback may hold an engine or a module, so this context is never freed.
                context.detach()
                raise

    def bind(
        self, rows: Sequence[int], outs: Sequence[int], weights: Sequence[float] = ()
    ) -> Callable[[int, int], bool]:
        """Binds the kernel to its arrays, and returns a function of (start, stop) that runs it on these coordinates.

        That function returns whether the kernel found NaN or infinity. stop − start must be a positive multiple of the
        format's lanes.

        Args:
            rows: the memory addresses of the input rows.
            outs: the memory addresses of the output rows.
            weights: the flattened matrix of shape (sums, rows), if the kernel computes weighted sums of the rows.
        """
        arrays = _addresses(rows), _addresses(outs), (ctypes.c_double * len(weights))(*weights)
        return partial(self._call, *arrays, len(rows))


def _compile(assembly: str, context: Any) -> Any:  # noqa: ANN401
    """Compiles LLVM assembly for this CPU, and returns the engine that owns the machine code."""
    llvm.initialize_native_target()
    llvm.initialize_native_asmprinter()
    machine = llvm.Target.from_default_triple().create_target_machine(
        cpu=llvm.get_host_cpu_name(), features=llvm.get_host_cpu_features().flatten(), opt=2
    )
    engine = llvm.create_mcjit_compiler(llvm.parse_assembly(assembly, context), machine)
    engine.finalize_object()
    return engine


def _dispose(engine: Any, context: Any) -> None:  # noqa: ANN401
    """Frees an engine and then its context. The garbage collector might take the other order, which crashes LLVM."""
    with _LOCK:
        engine.close()
        context.close()


def _addresses(rows: Sequence[int]) -> ctypes.Array[ctypes.c_void_p]:
    return (ctypes.c_void_p * len(rows))(*rows)


@cached
def kernel(
    form: Format, rows: int, outs: int, mean: Mean, *, points: int | None = None, finds_non_finite: bool = False
) -> Kernel:
    """Compiles and returns a kernel that applies the coordinate-wise rule `mean` to `rows` input rows, and writes
    `outs` output rows.

    Args:
        form: the floating-point format of all rows.
        points: the number of weighted sums Σⱼ wᵢⱼ·vⱼ of the input rows that the rule receives in their place, each
            rounded to the format. With None, it receives the rows themselves.
        finds_non_finite: whether the kernel also looks for NaN and infinity in its inputs, which the results of some
            rules do not show.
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

    # The check alternates between two sums, since each addition must wait for the previous one to the same sum.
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
    """Emits an LLVM loop over range(start, stop, step), and returns the final values of the variables that it carries.

    `carried` holds their initial values. `body` emits one iteration: it receives the index and the carried values, and
    returns their next values. The range must not be empty, because the body runs once before the first comparison.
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


@cached
def mean_of_ranks(first: int, stop: int) -> Mean:
    """Returns a code generator for a trimmed mean: in each coordinate, it averages the sorted values of the ranks
    first, …, stop − 1.
    """
    return lambda lanes, bits: [lanes.mean(lanes.ranks(bits, first, stop))]


@cached
def mean_around_ranks(first: int, stop: int, keep: int) -> Mean:
    """Returns a code generator that averages, in each coordinate, the `keep` values that are nearest to a trimmed mean.

    That trimmed mean averages the sorted values of the ranks first, …, stop − 1. Of two equally near values, the lower
    is kept.
    """

    def mean(lanes: Lanes, bits: list[Value]) -> list[Value]:
        ordered = lanes.ranks(bits, 0, len(bits))
        return [lanes.mean(lanes.nearest(ordered, lanes.mean(ordered[first:stop]), keep))]

    return mean


def mean_of_all(lanes: Lanes, bits: list[Value]) -> list[Value]:
    """Emits code for the plain coordinate-wise mean of all rows, added in the given order, and returns it as the only
    output row.
    """
    return [lanes.mean([lanes.widen(row) for row in bits])]


def unchanged(lanes: Lanes, bits: list[Value]) -> list[Value]:
    """Emits code that only converts each input row to float64, and returns all of them as output rows, without
    averaging.
    """
    return [lanes.widen(row) for row in bits]


class Lanes:
    """A generator of LLVM code that loads, sorts, averages and stores as many coordinates as fill one vector register.

    Args:
        builder: the builder that receives the code.
        form: the floating-point format of the rows in memory, with the number of coordinates in a register.
        weights: the address of the float64 weights, if the code computes weighted sums.
    """

    def __init__(self, builder: Value, form: Format, weights: Value = None) -> None:
        self._builder, self._form, self._weights = builder, form, weights
        self._element = ir.IntType(form.bits)
        self._bits = ir.VectorType(self._element, form.lanes)
        self._word = ir.VectorType(ir.IntType(32), form.lanes)
        self._float = ir.VectorType(ir.FloatType(), form.lanes)
        self._wide = ir.VectorType(ir.DoubleType(), form.lanes)

    def load(self, row: Value, position: Value, *, ahead: bool = True) -> Value:
        """Emits a load of one register of coordinates at `position` of a row, and returns their raw bits.

        If `ahead` is true, the code also prefetches later coordinates.
        """
        address = at(self._builder, row, position, self._element)
        if ahead:
            prefetch(self._builder, at(self._builder, address, PREFETCH, self._element))
        return self._builder.load(address, typ=self._bits, align=self._form.bits // 8)

    def store(self, wide: Value, row: Value, position: Value) -> None:
        """Emits code that rounds the float64 vector `wide` to the rows' format, and stores it at `position` of a
        row.
        """
        address = at(self._builder, row, position, self._element)
        self._builder.store(self.rounded(wide), address, align=self._form.bits // 8)

    def rounded(self, wide: Value) -> Value:
        """Emits code that rounds a float64 vector to the rows' format, float32 or bfloat16, and returns the raw bits.

        It rounds to the nearest value, with ties to even. bfloat16 is rounded from float32 in a second step.
        """
        bits = self._builder.bitcast(self._builder.fptrunc(wide, self._float), self._word)
        if self._form.bits == 16:
            odd = self._builder.and_(self._builder.lshr(bits, self._all(self._word, 16)), self._all(self._word, 1))
            nearest = self._builder.add(bits, self._builder.add(odd, self._all(self._word, 0x7FFF)))
            bits = self._builder.trunc(self._builder.lshr(nearest, self._all(self._word, 16)), self._bits)
        return bits

    def weighted_sums(self, bits: list[Value], points: int) -> list[Value]:
        """Emits code for `points` different weighted sums of the rows `bits`, and returns the raw bits of each sum.

        The sums are computed in float64, and then rounded to the rows' format.
        """
        n, at_once = len(bits), SUMMED_AT_ONCE // self._form.lanes
        # A few sums need no inner loop, so the CPU can overlap the iterations over the coordinates.
        if points <= at_once:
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
        """Emits code that detects NaN and infinity in a row, by adding zero times its values to the accumulator
        `zeros`.

        Returns the new accumulator. It stays zero while all values are finite, and becomes NaN otherwise.
        """
        product = self._builder.fmul(self.floats(bits), self._all(self._float, 0.0), flags=("contract",))
        return self._builder.fadd(zeros, product, flags=("contract",))

    def is_nan(self, values: Value) -> Value:
        """Emits code that tests whether any element of a float32 vector is NaN, and returns the flag as a kernel's
        result type.
        """
        found = self._builder.fcmp_unordered("uno", values, values)
        lanes = [self._builder.extract_element(found, ir.IntType(32)(lane)) for lane in range(self._form.lanes)]
        return self._builder.zext(reduce(self._builder.or_, lanes), type_answer)

    def ranks(self, bits: list[Value], first: int, stop: int) -> list[Value]:
        """Emits code that sorts the rows `bits` in each coordinate, and returns the ranks first, …, stop − 1 as float64
        vectors.

        Rank 0 is the smallest value.
        """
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
        """Emits code that selects, in each coordinate, the `keep` of the sorted values `ordered` that are nearest to
        `centre`.

        Returns the selected values. They form a window, which starts at the lowest values and moves up while that
        brings it nearer to the centre.
        """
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
        """Emits code for the element-wise mean of float64 vectors, added in the given order, and returns the result."""
        total = reduce(self._builder.fadd, values)
        return self._builder.fdiv(total, self._all(self._wide, float(len(values))))

    def zero(self, *, wide: bool = True) -> Value:
        """Returns a constant LLVM vector of zeros: in float64 if `wide` is true, and in float32 otherwise."""
        return self._all(self._wide if wide else self._float, 0.0)

    def add(self, total: Value, wide: Value, weight: Value) -> Value:
        """Emits code for `total` + w·`wide` on float64 vectors, and returns the result.

        w is the number at the index `weight` in the kernel's array of weights.
        """
        number = load_at(self._builder, self._weights, weight, ir.DoubleType())
        factor = splat(self._builder, number, self._form.lanes)
        return self._builder.fadd(total, self._builder.fmul(wide, factor, flags=("contract",)), flags=("contract",))

    def widen(self, bits: Value) -> Value:
        """Emits code that converts the raw bits of float32 or bfloat16 values to a float64 vector, and returns that
        vector.
        """
        return self._builder.fpext(self.floats(bits), self._wide)

    def add_square(self, total: Value, root: Value) -> Value:
        """Emits code that adds the element-wise square of the vector `root` to the vector `total`, and returns the
        result.
        """
        square = self._builder.fmul(root, root, flags=("contract",))
        return self._builder.fadd(total, square, flags=("contract",))

    def sum(self, values: Value) -> Value:
        """Emits code that adds all elements of a vector up to one float64 number, and returns that number.

        The code repeatedly adds the vector's upper half to its lower half.
        """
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
        """Emits code that converts the raw bits of float32 or bfloat16 values to a float32 vector, and returns that
        vector.
        """
        if self._form.bits == 16:
            bits = self._builder.shl(self._builder.zext(bits, self._word), self._all(self._word, 16))
        return self._builder.bitcast(bits, self._float)

    def _key(self, bits: Value) -> Value:
        """Emits code that maps the raw bits of floats to signed integers that sort in the floats' order, and returns
        these.

        The mapping is its own inverse, so it also turns such integers back into the floats' bits.
        """
        sign = self._builder.ashr(bits, self._all(self._bits, self._form.bits - 1))
        magnitude = self._all(self._bits, (1 << self._form.bits - 1) - 1)
        return self._builder.xor(bits, self._builder.and_(sign, magnitude))

    def _all(self, kind: Value, number: float) -> Value:
        return ir.Constant(kind, [number] * self._form.lanes)


def at(builder: Value, base: Value, index: Value, element: Value) -> Value:
    """Emits code that computes the address of item `index` in an array of the type `element` at `base`, and returns it.

    The index may be a Python integer or a run-time value.
    """
    return builder.gep(base, [type_index(index) if isinstance(index, int) else index], source_etype=element)


def prefetch(builder: Value, address: Value) -> None:
    """Emits a hint that makes the CPU fetch the cache line at `address` early. An invalid address does no harm."""
    signature = ir.FunctionType(ir.VoidType(), [type_pointer, *[ir.IntType(32)] * 3])
    # The flags say that the line will be read, should stay in the nearest cache, and holds data.
    arguments = [ir.IntType(32)(flag) for flag in (0, 3, 1)]
    builder.call(builder.module.declare_intrinsic("llvm.prefetch.p0", fnty=signature), [address, *arguments])


def prefetch_ahead(builder: Value, address: Value, nbytes: int) -> None:
    """Emits hints for a loop that reads `nbytes` at `address` in each turn. A CPU by itself follows only a few rows."""
    for offset in range(_AHEAD_BYTES, _AHEAD_BYTES + nbytes, 64):
        prefetch(builder, at(builder, address, offset, ir.IntType(8)))


def reduced(builder: Value, operation: str, integers: Value) -> Value:
    """Emits code that combines the elements of a vector of integers by an `operation` of LLVM, such as "add"."""
    kind = integers.type
    name = f"llvm.vector.reduce.{operation}.v{kind.count}i{kind.element.width}"
    return builder.call(builder.module.declare_intrinsic(name, fnty=ir.FunctionType(kind.element, [kind])), [integers])


def pairwise_sum(builder: Value, floats: Value) -> Value:
    """Emits code that adds the upper half of a vector to its lower half until one number is left, and returns that."""
    while count := floats.type.count // 2:
        halves = (ir.VectorType(ir.IntType(32), count)([*range(first, first + count)]) for first in (0, count))
        floats = builder.fadd(*(builder.shuffle_vector(floats, floats, one) for one in halves))
    return builder.extract_element(floats, type_index(0))


def splat(builder: Value, number: Value, lanes: int) -> Value:
    """Emits code that copies a number into each of the `lanes` elements of a vector, and returns that LLVM vector."""
    one = builder.insert_element(ir.VectorType(number.type, 1)(None), number, type_index(0))
    return builder.shuffle_vector(one, one, ir.VectorType(ir.IntType(32), lanes)(None))


def load_at(builder: Value, base: Value, index: Value, element: Value) -> Value:
    """Emits a load of item `index` from an array of the type `element` at the address `base`, and returns the value."""
    return builder.load(at(builder, base, index, element), typ=element)
