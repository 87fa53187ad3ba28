"""Keeps each weight on which all gathered models agree, under a rule that rotates.

Such a rule gives a frozen or unused weight noise from the others of its block, and no gradient takes that noise out
again. One differing model frees the weight, because a single site may train it, as with a rare row of an embedding.
"""

from collections.abc import Sequence

import numpy as np

from p2pnode.arrays.vectors import Vector, WireVector, from_wire

_CHUNK = 2**16


class Unanimous:
    """The weights that are equal in all of these models. It holds at most five bytes for each weight."""

    def __init__(self, rows: Sequence[WireVector]) -> None:
        first = from_wire(rows[0])
        places = (slice(start, start + _CHUNK) for start in range(0, len(first), _CHUNK))
        parts = [(place, np.ones(len(first[place]), bool)) for place in places]
        for row in rows[1:]:
            if not parts:  # Models that differ everywhere need not be read to the end.
                break
            other = from_wire(row)
            compared = ((place, equal & (first[place] == other[place])) for place, equal in parts)
            parts = [(place, equal) for place, equal in compared if equal.any()]
        self._parts = [(place, equal, first[place][equal]) for place, equal in parts]

    def restored(self, vector: Vector) -> Vector:
        """Returns the vector with the common values of these weights. Without any, that is `vector` itself."""
        result = vector.copy() if self._parts else vector
        for place, equal, values in self._parts:
            result[place][equal] = values
        return result
