"""Compiles the pass by which `p2pnode.updates.chain` rounds a piece of a model."""

from collections.abc import Callable
from typing import NamedTuple

import numpy as np
from llvmlite import ir
from numpy.typing import NDArray

from p2pnode.aggregation.kernels.llvm import Kernel, Value, at, cached, type_index
from p2pnode.arrays.vectors import Vector
from p2pnode.updates.codecs.integers import Integers
from p2pnode.updates.differences import write_sum
from p2pnode.updates.kernels import BLOCK, LANES, compiled, for_each

CARRIED_UPDATES = 128
"""A weight's rounding error is added to its next proposal, but only up to this multiple of its update in that step.

Without that, a weight whose updates are far smaller than its neighbours' would never move. With the limit, the carried
error vanishes with the training, and does not change the factor by which the members' models come closer.
"""

_FLOATS, _FLAGS = ir.VectorType(ir.FloatType(), LANES), ir.VectorType(ir.IntType(8), LANES)


class Piece(NamedTuple):
    """Equally long arrays of whole blocks. A weight that reaches `low` or `high`, or is zero, must stay `exact`.

    Args:
        model, start, base: The weights after the site's training, before it, and in the earlier proposal.
        error: The rounding error that is carried along. Meanwhile, it holds the difference to encode.
        proposal: The decoded weights.
    """

    model: Vector
    start: Vector
    base: Vector
    low: Vector
    high: Vector
    error: Vector
    proposal: Vector
    exact: NDArray[np.bool_]


@cached
def rounding_kernel(codec: Integers) -> Kernel:
    """Returns a kernel that takes the memory for a piece's encoded blocks, and the arrays of its `Piece`.

    It writes the blocks, the proposal and the error. Afterwards, `exact` marks the weights that the codes get wrong.
    """

    def write(code: Value, _: Value, length: Value, data: Value, *arrays: Value) -> None:
        def round_block(first: Value) -> None:
            def each(emit: Callable[[_Lanes], None]) -> None:
                for_each(code, type_index(BLOCK), LANES, lambda lane: emit(_Lanes(code, arrays, code.add(first, lane))))

            block, places = codec.block_at(code, data, first), _Lanes(code, arrays, first).at
            each(_Lanes.subtract_base)
            codec.write_encode(code, places.error, block)
            write_sum(code, codec, block, places.base, places.proposal)
            each(_Lanes.correct_proposal)

        for_each(code, length, BLOCK, round_block)

    return compiled(write, 1 + len(Piece._fields))


class _Lanes:
    """Emits the code before or after the codec, for the weights at one position. LLVM drops unused loads."""

    def __init__(self, code: Value, arrays: tuple[Value, ...], position: Value) -> None:
        types = [_FLAGS if name == "exact" else _FLOATS for name in Piece._fields]
        self._code = code
        self.at = Piece(*(at(code, array, position, one.element) for array, one in zip(arrays, types, strict=True)))
        self._old = Piece(*(code.load(place, typ=one, align=1) for place, one in zip(self.at, types, strict=True)))

    def subtract_base(self) -> None:
        code, old = self._code, self._old
        exact = code.or_(self._is_exact(old.model), code.fcmp_ordered("==", old.model, _FLOATS(None)))
        reach = code.fmul(code.fsub(old.model, old.start), _FLOATS(float(CARRIED_UPDATES)))
        limit = self._extreme(">", reach, code.fneg(reach))
        carried = self._extreme(">", self._extreme("<", old.error, limit), code.fneg(limit))
        self._store(code.fadd(code.fsub(old.model, old.base), carried), exact, exact)

    def correct_proposal(self) -> None:
        code, old = self._code, self._old
        exact = self._is_exact(old.proposal)
        wrong = code.and_(exact, code.fcmp_unordered("!=", old.proposal, old.model))
        code.store(code.select(wrong, old.model, old.proposal), self.at.proposal, align=1)
        self._store(code.fsub(old.error, code.fsub(old.proposal, old.base)), exact, wrong)

    def _is_exact(self, values: Value) -> Value:
        code, old = self._code, self._old
        reached = code.or_(code.fcmp_ordered("<=", values, old.low), code.fcmp_ordered(">=", values, old.high))
        return code.or_(reached, code.icmp_unsigned("!=", old.exact, _FLAGS(None)))

    def _extreme(self, order: str, one: Value, other: Value) -> Value:
        return self._code.select(self._code.fcmp_ordered(order, one, other), one, other)

    def _store(self, error: Value, exact: Value, marks: Value) -> None:
        self._code.store(self._code.select(exact, _FLOATS(None), error), self.at.error, align=1)
        self._code.store(self._code.zext(marks, _FLAGS), self.at.exact, align=1)
