"""Folds each tensor of an update into a small matrix, which keeps its inner products up to a small error.

A tensor counts as a matrix, whose rows are its first dimension. Each row gets a random sign and one of `ROWS` places,
each column a random sign and one of `COLUMNS` places, and the numbers in one place are added up. That is a count sketch
of either side, so a folded column is the same mixture of a layer's inputs in every row. An attacker that knew the signs
and the places could pull where the fold is blind, so both follow from a node's secret.
"""

import math
from collections.abc import Iterator, Sequence
from itertools import accumulate
from typing import NamedTuple

import numpy as np
from blake3 import blake3

from p2pnode.aggregation.gradient_sizes import rectangles
from p2pnode.arrays.vectors import Vector, WireVector, from_wire
from p2pnode.defence.updates import Updates
from p2pnode.updates.folding import STRIP, Groups, Side
from p2pnode.updates.kernels import chunks, padded
from p2pnode.updates.payload import Reader, Shapes

ROWS, COLUMNS = 32, 128
"""The most that a folded matrix has. A side that is no longer stays as it is."""

MAGNITUDE_MAX = 1e15
"""A judge clamps folded numbers to this size, since the products of larger ones could overflow."""

_SPAN = 2**20
"""So many numbers of a vector are folded at once. The more rows they hold, the fewer sums must be scattered."""


class Stack(NamedTuple):
    """The folded matrices of one shape lie side by side, so that one call of numpy handles them all."""

    numbers: slice[int, int]
    shape: tuple[int, int, int]

    def of(self, folded: Vector) -> Vector:
        """Returns a view of shape (…, matrices, rows, columns) into folded vectors of shape (…, width)."""
        return folded[..., self.numbers].reshape(*folded.shape[:-1], *self.shape)


class Fold:
    """A linear map from the tensors of these shapes to `width` numbers, which form the `stacks`.

    Attributes:
        name: tells the folds of different secrets apart.
    """

    def __init__(self, shapes: Shapes, secret: bytes) -> None:
        matrices = _matrices(shapes)
        self._length = sum(map(math.prod, matrices))
        self.stacks: list[Stack] = []
        self.width = 0
        self._sides: dict[int, tuple[Side, Side]] = {}
        self.name = blake3(secret, derive_key_context="p2pnode name of a fold").hexdigest(4)
        folded = _folded_shapes(matrices)
        for rows, columns in dict.fromkeys(folded):
            alike, start = [index for index, shape in enumerate(folded) if shape == (rows, columns)], self.width
            for index in alike:
                (height, width), key = matrices[index], secret + index.to_bytes(4)
                left, right = _side(height, rows, key + b"rows"), _side(width, columns, key + b"columns")
                self._sides[index] = left._replace(places=self.width + columns * left.places), right
                self.width += rows * columns
            self.stacks.append(Stack(slice(start, self.width), (len(alike), rows, columns)))
        self._columns = _joined([self._sides[index][1] for index in range(len(matrices))])
        self._spans = [*_grouped(matrices, [self._sides[index][0] for index in range(len(matrices))])]

    def of(self, updates: Updates) -> Vector:
        """Takes one pass over the updates, and returns them folded, as rows.

        Adam's update is a force divided by the gradient size. So if the round has such sizes, a product of two folded
        updates counts each weight by 1 plus its size. The 1 covers the weights that have hardly any gradient.
        """
        assert updates.form.length == self._length
        readers = [Reader(updates.form, [payload]) for payload in updates.payloads]
        sums, (buffer, factors) = np.zeros((len(readers), self.width), np.float32), self._buffers(2)
        for span, groups in self._spans:
            numbers = buffer[: padded(span.stop) - span.start]
            if updates.sizes is not None:
                updates.sizes.read(span, factors)
                np.sqrt(np.add(factors, 1, out=factors), out=factors)
            for reader, row in zip(readers, sums, strict=True):
                reader.decode(span, numbers)
                if updates.sizes is not None:
                    numbers *= factors[: len(numbers)]
                groups.add(buffer, self._columns, row)
        sums *= updates.shortening.astype(np.float32)[:, None]
        return sums

    def of_models(self, models: Sequence[WireVector], origin: Vector) -> Vector:
        """Returns the folded differences of these models from the origin, as rows. It converts a span at a time."""
        assert len(origin) == self._length
        sums, (buffer,) = np.zeros((len(models), self.width), np.float32), self._buffers(1)
        for span, groups in self._spans:
            for model, row in zip(models, sums, strict=True):
                with np.errstate(over="ignore"):
                    np.subtract(from_wire(model, span), origin[span], out=buffer[: span.stop - span.start])
                groups.add(buffer, self._columns, row)
        return np.fmax(np.fmin(sums, MAGNITUDE_MAX), -MAGNITUDE_MAX)  # A sum that has overflowed may be NaN.

    def _buffers(self, count: int) -> Vector:
        return np.zeros((count, min(_SPAN, padded(self._length)) + STRIP), np.float32)


def _grouped(matrices: Sequence[tuple[int, int]], sides: Sequence[Side]) -> Iterator[tuple[slice, Groups]]:
    """Yields each span of a flat vector with its groups of rows. `sides` has the rows of each matrix."""
    bounds, widths = [0, *accumulate(map(math.prod, matrices))], [width for _, width in matrices]
    first_columns = [0, *accumulate(widths)]
    for span in chunks(bounds[-1], _SPAN):
        members, tables, done = [], [], 0
        for index, rows, columns, piece in rectangles(bounds, widths, span):
            order, width = np.argsort(sides[index].places[rows], kind="stable"), columns.stop - columns.start
            places, counts = np.unique(sides[index].places[rows], return_counts=True)
            members.append(Side((piece.start + width * order).astype(np.int32), sides[index].signs[rows][order]))
            stops, first_column = done + counts.cumsum(), first_columns[index] + columns.start
            tables.append(np.stack(np.broadcast_arrays(stops - counts, stops, width, first_column, places), axis=1))
            done += len(order)
        yield span, Groups(_joined(members), np.concatenate(tables, dtype=np.int64))


def _joined(sides: Sequence[Side]) -> Side:
    places, signs = [one.places for one in sides], [one.signs for one in sides]
    return Side(np.concatenate([np.empty(0, np.int32), *places]), np.concatenate([np.empty(0, np.int8), *signs]))


def _matrices(shapes: Shapes) -> list[tuple[int, int]]:
    """A vector is one column. A long one would then keep too few numbers, so it is cut into rows."""
    matrices = []
    for shape in shapes:
        size, width = math.prod(shape), math.prod(shape[1:])
        if size > ROWS * ROWS and width in (1, size):
            matrices += [(size // COLUMNS, COLUMNS), (size % COLUMNS, 1)]
        elif size:
            matrices.append((size // width, width))
    return [one for one in matrices if one[0]]


def _folded_shapes(matrices: Sequence[tuple[int, int]]) -> list[tuple[int, int]]:
    """A model of many small matrices is folded further, so that they and their axes take little memory beside it."""
    rows, columns, most = ROWS, COLUMNS, max(ROWS * COLUMNS**2, sum(map(math.prod, matrices)) // ROWS)
    while True:
        folded = [(min(height, rows), min(width, columns)) for height, width in matrices]
        if rows == 1 or sum((height + width) * width for height, width in folded) <= most:
            return folded
        rows, columns = rows // 2, columns // 2


def _side(length: int, places: int, key: bytes) -> Side:
    """Deals so many rows or columns out evenly to the places."""
    if length == places:
        return Side(np.arange(length, dtype=np.int32), np.ones(length, np.int8))
    random = np.frombuffer(blake3(key, derive_key_context="p2pnode fold").digest(4 * length), "<u4")
    order = np.argsort(random >> 1, kind="stable")
    return Side((order % places).astype(np.int32), 1 - 2 * (random & 1).astype(np.int8))
