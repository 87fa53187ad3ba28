"""Keeps pruned weights at zero, and clamped ones within their bounds, under a rule that rotates.

Such a rule gives each weight noise from the others of its block. So a node reads the constraints from the models that
it gathers first in a step, and projects the step's outcome onto them. The agreement in between does not change.

A constraint counts only if all but f of these models meet it. Their plain trimmed mean then meets it too, so the
projection only moves a weight towards that mean. docs/specification/rotation.md says what follows from this.
"""

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from p2pnode.aggregation.basis import Basis
from p2pnode.arrays.vectors import Vector, WireVector, from_wire
from p2pnode.protocols.committee import one_honest_quorum

_CHUNK = 2**16
"""So many values stay in the processor's cache, so that the search for constraints reads the memory only once."""


class Constraint(NamedTuple):
    """The values at `place` of an exchanged vector lie between `low` and `high`, and are 0 where `free` is false."""

    place: slice
    low: float
    high: float
    free: NDArray[np.bool_]


def projected(vector: Vector, constraints: Sequence[Constraint]) -> Vector:
    """Returns the nearest vector that meets the constraints. Without any, that is `vector` itself, and no copy."""
    result = vector.copy() if constraints else vector
    for place, low, high, free in constraints:
        np.multiply(vector[place].clip(low, high), free, out=result[place])
    return result


class ConstraintFinder:
    """Finds the zeros and bounds that the sites' code imposes on the rotated segments of a model.

    Args:
        initial: The model before any training.
        f: The number of gathered models that may be Byzantine.
    """

    def __init__(self, basis: Basis, initial: Vector, f: int) -> None:
        self._f = f
        self._segments = basis.segments
        self._uniform = [one for one in self._segments if np.ptp(initial[one]) == 0]
        self._untrained = {one.start: initial[one] == 0 for one in self._uniform if initial[one.start] == 0}
        """This marks the weights that have never left zero, by the start of each segment that began as all zeros.

        One site alone may be about to train them, as with a rare row of an embedding. So a single model frees them.
        """

    def note_adopted(self, model: Vector) -> None:
        """Records which weights have left their initial zero. If they return there, the sites have pruned them."""
        for start, untrained in list(self._untrained.items()):
            untrained &= model[start : start + len(untrained)] == 0
            if not untrained.any():
                del self._untrained[start]

    def candidates(self, exchanged: slice, updated: Vector | None) -> list[slice]:
        """Returns the exchanged segments in which the node's `updated` model shows a constraint, or all without one.

        An ordinary model shows none, so the node need not read its peers' models again.
        """
        return [
            one
            for one in self._segments
            if exchanged.start <= one.start < exchanged.stop and (updated is None or _seems_constrained(updated[one]))
        ]

    def among(
        self, step: int, rows: Sequence[WireVector], exchanged: slice, segments: Sequence[slice]
    ) -> list[Constraint]:
        """Returns the constraints on these segments that all but f of at least 2f+1 gathered `rows` meet."""
        found = []
        for segment in segments:
            place = slice(segment.start - exchanged.start, segment.stop - exchanged.start)
            parts = [from_wire(row, place) for row in rows]
            not_zero = np.zeros(len(parts[0]), np.min_scalar_type(len(parts)))
            for part in parts:
                not_zero += part != 0
            free = not_zero >= one_honest_quorum(self._f)
            if segment.start in self._untrained:
                free |= self._untrained[segment.start] & (not_zero > 0)
            low, high = -np.inf, np.inf
            if step or segment not in self._uniform:  # Adam's first step moves weights equally far. That is no bound.
                low, high = self._bound(parts, -1), self._bound(parts, 1)
            if low > -np.inf or high < np.inf or not free.all():
                found.append(Constraint(place, low, high, free))
        return found

    def _bound(self, parts: Sequence[Vector], side: int) -> float:
        """Returns the lower (`side` −1) or upper (1) bound of a segment, which is infinite if there is none.

        At most f models pass a bound. More than f end exactly at it, and one of these does so with several weights.
        """
        ends = np.array([part.max() if side > 0 else part.min() for part in parts])
        bound = side * float(np.sort(side * ends)[-one_honest_quorum(self._f)])  # NaN counts as the farthest.
        reaching = [part for part, end in zip(parts, ends, strict=True) if end == bound]
        if len(reaching) >= one_honest_quorum(self._f) and any(
            np.count_nonzero(part == bound) > 1 for part in reaching
        ):
            return bound
        return side * np.inf


def _seems_constrained(values: Vector) -> bool:
    """Returns whether a value is zero, or several values are the lowest or the highest.

    It is false if all values are equal, as in a padding row, because the rule itself keeps such a segment.
    """
    chunks = [values[start : start + _CHUNK] for start in range(0, len(values), _CHUNK)]
    lows, highs, zeros = zip(*((chunk.min(), chunk.max(), (chunk == 0).any()) for chunk in chunks), strict=True)
    repeated = (
        ends.count(end) > 1 or np.count_nonzero(chunks[ends.index(end)] == end) > 1
        for ends, end in ((lows, min(lows)), (highs, max(highs)))
    )
    return bool(min(lows) < max(highs)) and (any(zeros) or any(repeated))
