"""Keeps each weight on which all gathered models agree, under a rule that rotates.

Such a rule gives a frozen or unused weight noise from the others of its block, and no gradient takes that noise out
again. One differing model frees the weight, because a single site may train it, as with a rare row of an embedding.
"""

from collections.abc import Sequence

import numpy as np

from p2pnode.arrays.vectors import Vector, WireVector, from_wire, length_of

_CHUNK = 2**16


class Unanimous:
    """The weights that are equal in all of these models. It holds at most five bytes for each weight."""

    def __init__(self, rows: Sequence[WireVector]) -> None:
        self._parts = []
        for start in range(0, length_of(rows[0]), _CHUNK):
            first = from_wire(rows[0], place := slice(start, start + _CHUNK))
            equal = np.ones(len(first), bool)
            for row in rows[1:]:
                equal &= first == from_wire(row, place)
                if not equal.any():  # Models that differ everywhere need not all be read.
                    break
            else:
                self._parts.append((place, equal, first[equal]))

    def restored(self, vector: Vector) -> Vector:
        """Returns the vector with the common values of these weights. Without any, that is `vector` itself."""
        result = vector.copy() if self._parts else vector
        for place, equal, values in self._parts:
            result[place][equal] = values
        return result

    def clear(self, part: Vector, start: int) -> None:
        """Sets these weights to zero in the `part` of a model that begins at the index `start`."""
        for place, equal, _ in self._parts:
            first, stop = max(place.start, start), min(place.stop, start + len(part))
            if first < stop:
                part[first - start : stop - start][equal[first - place.start : stop - place.start]] = 0
