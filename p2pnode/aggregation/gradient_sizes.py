"""Turns the gradient sizes that the members state into one size for each weight, with the same bits on every machine.

A weight's gradient size says how sensitive the loss is to it. Each tensor counts as a matrix, and the size of a weight
is that of its row times that of its column. A member states each of these in one byte, a *code* on a logarithmic scale;
see `p2pnode.training.gradient_weighting.sizes`. Any bytes are a valid statement.
"""

from bisect import bisect_right
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from p2pnode.arrays.vectors import Vector
from p2pnode.protocols.header import PeerId

type Codes = NDArray[np.uint8]

UNSTATED = 0
"""A row with this code has no size, because the site does not know its optimizer's second moment."""

CODES_PER_OCTAVE, CODE_OF_ONE = 8, 176
SIZES = np.sqrt(np.sqrt(np.sqrt(np.ldexp(1.0, np.arange(256) - CODE_OF_ONE)))).astype(np.float32)
"""The size for which each code stands. The scale runs from 2⁻²² to nearly 2¹⁰, in steps of 9 %.

Square roots have the same bits everywhere, but `exp2` has not.
"""


@dataclass(frozen=True, slots=True)
class Part:
    """Says where one tensor lies in the model's flat vector, and where its sizes lie in a statement.

    Args:
        weights: the tensor's slice of the flat vector.
        width: the number of weights in one of its rows.
        rows: the slice with the sizes of its rows. A single size stands for all rows.
        columns: the slice with the sizes of its columns, relative to the tensor's. If it is empty, all are 1.
    """

    weights: slice[int, int]
    width: int
    rows: slice[int, int]
    columns: slice[int, int]

    @property
    def length(self) -> int:
        """The number of the tensor's weights."""
        return self.weights.stop - self.weights.start

    @property
    def has_rows(self) -> bool:
        """Whether the tensor's rows have different sizes."""
        return self.rows.stop - self.rows.start > 1

    @property
    def has_columns(self) -> bool:
        """Whether the tensor's columns have different sizes."""
        return self.columns.stop > self.columns.start


def rectangles(bounds: Sequence[int], widths: Sequence[int], span: slice) -> Iterator[tuple[int, slice, slice, slice]]:
    """Cuts a span of a flat vector into rectangles of its matrices, which lie between the `bounds`.

    Each has the index of its matrix, its rows, its columns, and its place in the span.
    """
    position = span.start
    while position < span.stop:
        index = bisect_right(bounds, position) - 1
        row, column = divmod(position - bounds[index], widths[index])
        # It has as many whole rows as are left, or else a part of one row.
        left = min(span.stop, bounds[index + 1]) - position
        width = min(left, widths[index] - column)
        height, start = left // width if width == widths[index] else 1, position - span.start
        yield index, slice(row, row + height), slice(column, column + width), slice(start, start + height * width)
        position += height * width


class WeightSizes:
    """Computes the size of each weight from one code for each row and column. It never holds all of these sizes."""

    def __init__(self, parts: Sequence[Part], codes: Codes) -> None:
        self._parts, self._sizes = [part for part in parts if part.length], SIZES.take(codes)
        self._bounds = [0, *(part.weights.stop for part in self._parts)]
        self._widths = [part.width for part in self._parts]

    def read(self, span: slice, out: Vector) -> None:
        """Writes the sizes of the weights `span` into the start of `out`, and zeros into the rest."""
        for index, rows, columns, piece in rectangles(self._bounds, self._widths, span):
            part = self._parts[index]
            of_rows = self._sizes[part.rows][rows] if part.has_rows else self._sizes[part.rows]
            of_columns = self._sizes[part.columns][columns] if part.has_columns else np.float32(1)
            np.multiply(of_rows[:, None], of_columns, out=out[piece].reshape(rows.stop - rows.start, -1))
        out[span.stop - span.start :] = 0


class Statements(NamedTuple):
    """The gradient sizes that the members have stated in one round, and the places of the tensors in them."""

    parts: Sequence[Part]
    codes: Mapping[PeerId, Codes]

    def median(self, members: Sequence[PeerId]) -> WeightSizes | None:
        """Returns the median sizes of these members, or None if all are 1, as they are if most members state none."""
        codes = median_codes([self.codes[member] for member in members])
        return None if (codes == CODE_OF_ONE).all() else WeightSizes(self.parts, codes)


def median_codes(statements: Sequence[Codes]) -> Codes:
    """Returns the median code at each place. Among more than 2f statements, it lies between two honest codes.

    An unstated size counts as 1, which is the mean of a site's sizes. If it did not count, a liar among sites that
    train by SGD would choose all sizes.
    """
    stated = np.stack(statements)
    stated[stated == UNSTATED] = CODE_OF_ONE
    return next_to_largest(stated, (len(stated) - 1) // 2)


def next_to_largest(stated: Codes, f: int) -> Codes:
    """Returns the (f+1)-th largest code at each place of these statements, or `UNSTATED` if there is none."""
    largest = np.zeros((f + 1, stated.shape[1]), np.uint8)
    for codes in stated:
        for kept in largest:
            kept[:], codes = np.maximum(kept, codes), np.minimum(kept, codes)
    next_one: Codes = largest[-1]
    return next_one
