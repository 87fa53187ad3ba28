"""Folds each tensor of an update into a small matrix, which keeps its inner products up to a small error.

A tensor counts as a matrix, whose rows are its first dimension. Each row gets a random sign and one of `ROWS` places,
each column a random sign and one of `COLUMNS` places, and the numbers in one place are added up. That is a count sketch
of either side, so a folded column is the same mixture of a layer's inputs in every row. An attacker that knew the signs
and the places could pull where the fold is blind, so both follow from a node's secret.
"""

import math
from collections.abc import Sequence
from itertools import accumulate
from typing import NamedTuple

import numpy as np
from blake3 import blake3
from numpy.typing import NDArray

from p2pnode.aggregation.gradient_sizes import rectangles
from p2pnode.arrays.vectors import Vector, WireVector, from_wire
from p2pnode.defence.updates import Updates
from p2pnode.updates.codecs import CODECS
from p2pnode.updates.decoding import Decoder
from p2pnode.updates.kernels import SPAN, padded, spans
from p2pnode.updates.payload import Reader

type Shapes = Sequence[Sequence[int]]

ROWS, COLUMNS = 32, 128
"""The most that a folded matrix has. A side that is no longer stays as it is."""

MAGNITUDE_MAX = 1e15
"""A judge clamps folded numbers to this size, since the products of larger ones could overflow."""


class Stack(NamedTuple):
    """The folded matrices of one shape lie side by side, so that one call of numpy handles them all."""

    numbers: slice[int, int]
    shape: tuple[int, int, int]

    def of(self, folded: Vector) -> Vector:
        """Returns a view of shape (…, matrices, rows, columns) into folded vectors of shape (…, width)."""
        return folded[..., self.numbers].reshape(*folded.shape[:-1], *self.shape)


class _Side(NamedTuple):
    """What each row, or each column, adds to the place of its numbers, and the sign that it gives them."""

    places: NDArray[np.int32]
    signs: NDArray[np.int8]


class Fold:
    """A linear map from the tensors of these shapes to `width` numbers, which form the `stacks`.

    Attributes:
        name: tells the folds of different secrets apart.
    """

    def __init__(self, shapes: Shapes, secret: bytes) -> None:
        matrices = _matrices(shapes)
        self._widths = [width for _, width in matrices]
        self._bounds = [0, *accumulate(map(math.prod, matrices))]
        self.stacks: list[Stack] = []
        self.width = 0
        self._sides: dict[int, tuple[_Side, _Side]] = {}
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
        self._only_map = self._map(0, length) if 0 < (length := self._bounds[-1]) <= SPAN else None

    def of(self, updates: Updates) -> Vector:
        """Takes one pass over the updates, and returns them folded, as rows.

        Adam's update is a force divided by the gradient size. So if the round has such sizes, a product of two folded
        updates counts each weight by 1 plus its size. The 1 covers the weights that have hardly any gradient.
        """
        assert updates.form.length == self._bounds[-1]
        reader = Reader(updates.form, updates.payloads)
        sums = np.zeros((len(updates.payloads), self.width), np.float32)
        for span in spans(updates.form.length):
            places, factors = self._only_map or self._map(span.start, span.stop)
            if updates.sizes is not None:
                updates.sizes.read(span, scales := np.empty_like(factors))
                scales += 1
                factors = np.multiply(np.sqrt(scales, out=scales), factors, out=scales)
            reader.fold(span, places, factors, sums)
        sums *= updates.shortening.astype(np.float32)[:, None]
        return sums

    def of_models(self, models: Sequence[WireVector], origin: Vector) -> Vector:
        """Returns the folded differences of these models from the origin, as rows. It converts a span at a time."""
        decoder, sums = Decoder(CODECS["float32"], 1), np.zeros((len(models), self.width), np.float32)
        buffer = np.zeros(padded(min(len(origin), SPAN)), np.float32)
        for span in spans(len(origin)):
            (places, signs), length = self._only_map or self._map(span.start, span.stop), span.stop - span.start
            buffer[length:] = 0
            for model, row in zip(models, sums, strict=True):
                with np.errstate(over="ignore"):
                    np.subtract(from_wire(model, span), origin[span], out=buffer[:length])
                decoder.fold([buffer[: len(signs)].view(np.uint8)], length, places, signs, row[None])
        return np.fmax(np.fmin(sums, MAGNITUDE_MAX), -MAGNITUDE_MAX)  # A sum that has overflowed may be NaN.

    def _map(self, start: int, stop: int) -> tuple[NDArray[np.int32], Vector]:
        """Returns the place and the sign of each of these weights, and zeros up to the end of their last block."""
        places, signs = np.empty(padded(stop) - start, np.int32), np.empty(padded(stop) - start, np.float32)
        places[stop - start :], signs[stop - start :] = 0, 0
        for index, rows, columns, piece in rectangles(self._bounds, self._widths, slice(start, stop)):
            (left, right), height = self._sides[index], rows.stop - rows.start
            np.add(left.places[rows, None], right.places[columns], out=places[piece].reshape(height, -1))
            row_signs, column_signs = left.signs[rows].astype(np.float32), right.signs[columns].astype(np.float32)
            np.multiply(row_signs[:, None], column_signs, out=signs[piece].reshape(height, -1))
        return places, signs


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


def _side(length: int, places: int, key: bytes) -> _Side:
    """Deals so many rows or columns out evenly to the places."""
    if length == places:
        return _Side(np.arange(length, dtype=np.int32), np.ones(length, np.int8))
    random = np.frombuffer(blake3(key, derive_key_context="p2pnode fold").digest(4 * length), "<u4")
    order = np.argsort(random >> 1, kind="stable")
    return _Side((order % places).astype(np.int32), 1 - 2 * (random & 1).astype(np.int8))
