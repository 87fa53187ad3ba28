"""Defines the orthogonal basis in which the rule `rotated-trimmed-mean` trims.

A tensor is cut into 16 equal pieces. The values at the same position of all pieces form a *block*. A block's 16
coordinates are the Hadamard transform of its values, after some of their signs are flipped.

The basis is a permanent format: members that differ in it lose the proof that their models come closer together. So it
follows from the sizes of the tensors and from SHAKE128 alone. docs/specification/rotation.md gives the reasons.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from functools import cached_property
from hashlib import shake_128
from itertools import accumulate, pairwise
from math import gcd, sqrt
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from p2pnode.errors import ShapeMismatch

BLOCK = 16
"""This many values are mixed with each other. An attacker's room in a single value grows with the square root."""

ROTATED_MIN = 64
"""A tensor with fewer values is not rotated."""

PERIOD = 64
"""The signs repeat after this many blocks, so that they take no memory to speak of."""

_BITS = np.frombuffer(shake_128(b"p2pnode rotated-trimmed-mean").digest(BLOCK * PERIOD // 8), np.uint8)

SIGNS = 1 - 2 * np.unpackbits(_BITS).reshape(BLOCK, PERIOD).astype(np.float32)
"""Value j of piece k is multiplied by SIGNS[k, j % PERIOD], which is 1 or −1."""

HADAMARD = np.array([[(-1) ** (i & k).bit_count() for k in range(BLOCK)] for i in range(BLOCK)]) / sqrt(BLOCK)


class Tile(NamedTuple):
    """Consecutive blocks of one tensor.

    `BLOCK` pieces of `width` values each begin at the index `start` of the vector. The tile has the positions
    first, …, stop − 1 of each piece.
    """

    start: int
    width: int
    first: int
    stop: int

    def of(self, vectors: Any) -> Any:  # noqa: ANN401  an array or a tensor
        """Returns a view of the tile's values in vectors of shape (…, d). Its shape is (…, BLOCK, stop − first)."""
        pieces = vectors[..., self.start : self.start + BLOCK * self.width]
        return pieces.reshape(*pieces.shape[:-1], BLOCK, self.width)[..., self.first : self.stop]

    @property
    def signs(self) -> NDArray[np.float32]:
        """Returns the signs of the tile's values, in the shape (BLOCK, stop − first)."""
        return SIGNS.take(np.arange(self.first, self.stop) % PERIOD, axis=1)


@dataclass(frozen=True)
class Basis:
    """The basis of `rotated-trimmed-mean` for vectors that consist of several layers, which it never mixes.

    Args:
        sizes: The number of values of each layer or tensor, in the vector's order.
        cuts: Further indices across which no values are mixed, such as the one at which a layer's bias begins.
        rest: The number of values that follow the last layer. They are not rotated.

    Raises:
        ShapeMismatch: A size is negative, or a cut lies outside the layers.
    """

    sizes: tuple[int, ...]
    cuts: tuple[int, ...] = ()
    rest: int = 0

    def __post_init__(self) -> None:
        for name in ("sizes", "cuts"):  # Caches hash a basis, which fails if the caller gave lists.
            object.__setattr__(self, name, tuple(getattr(self, name)))
        if min((*self.sizes, *self.cuts, self.rest)) < 0 or max(self.cuts, default=0) > sum(self.sizes):
            raise ShapeMismatch(f"{self}: sizes must not be negative, and cuts must lie within the layers")

    @property
    def length(self) -> int:
        """Returns the number of values of a vector."""
        return sum(self.sizes) + self.rest

    def part(self, place: slice) -> Basis:
        """Returns the basis of a slice of the vector. A layer outside the slice gets the size 0.

        It agrees with this basis if the slice begins and ends at cuts, or between layers.
        """
        start, stop, _ = place.indices(self.length)
        if stop - start == self.length:
            return self
        ends = [min(max(end, start), stop) for end in accumulate(self.sizes, initial=0)]
        sizes = tuple(end - begin for begin, end in pairwise(ends))
        return Basis(sizes, tuple(cut - start for cut in self.cuts if start < cut < stop), stop - start - sum(sizes))

    def tiles(self, blocks: int = 4096) -> Iterator[Tile]:
        """Yields tiles of at most so many blocks, which together hold each rotated value once."""
        for start, width in self._pieces:
            for first in range(0, width, blocks):
                yield Tile(start, width, first, min(first + blocks, width))

    @cached_property
    def unrotated(self) -> NDArray[np.int64]:
        """Returns the indices of the values that are in no block, and so are their own coordinates."""
        ends = [0, *(end for start, width in self._pieces for end in (start, start + BLOCK * width)), self.length]
        return np.concatenate([np.arange(*gap) for gap in zip(ends[::2], ends[1::2], strict=True)])

    def rotate(self, vectors: NDArray[Any]) -> NDArray[Any]:
        """Returns the coordinates of vectors of shape (…, d) in this basis. They are computed in float64."""
        coordinates = vectors.copy()
        for tile in self.tiles():
            tile.of(coordinates)[:] = HADAMARD @ (tile.signs * tile.of(vectors))
        return coordinates

    def restore(self, coordinates: NDArray[Any]) -> NDArray[Any]:
        """Returns the vectors that have these coordinates. It is the inverse of `rotate`."""
        vectors = coordinates.copy()
        for tile in self.tiles():
            tile.of(vectors)[:] = tile.signs * (HADAMARD @ tile.of(coordinates))
        return vectors

    def terms(self, places: NDArray[np.int64]) -> tuple[NDArray[np.int64], NDArray[np.float64]]:
        """Returns the indices and factors from which a few coordinates follow, without rotating a whole vector.

        Both have the shape (len(places), BLOCK). Coordinate places[i] of x is the sum of x[indices[i]]·factors[i].
        """
        indices, factors = places[:, None].repeat(BLOCK, axis=1), np.full((len(places), BLOCK), 1 / BLOCK)
        if (rotated := ~np.isin(places, self.unrotated)).any():
            table = np.array(self._pieces)
            start, width = table[np.searchsorted(table[:, 0], places[rotated], side="right") - 1].T
            piece, position = np.divmod(places[rotated] - start, width)
            indices[rotated] = (start + position)[:, None] + np.outer(width, np.arange(BLOCK))
            factors[rotated] = HADAMARD[piece] * SIGNS.T[position % PERIOD]
        return indices, factors

    @cached_property
    def tensors(self) -> list[slice]:
        """Returns the places between two cuts or layers. In a model's basis, each is a tensor or a part of one."""
        return [slice(*ends) for ends in pairwise(sorted({0, *accumulate(self.sizes), *self.cuts}))]

    @property
    def segments(self) -> list[slice]:
        """Returns those `tensors` that are long enough to be rotated."""
        return [one for one in self.tensors if one.stop - one.start >= ROTATED_MIN]

    @cached_property
    def _pieces(self) -> list[tuple[int, int]]:
        """Returns the start and the width of each group of `BLOCK` pieces.

        The width shares no factor with the tensor's size, and so with none of its dimensions. A block therefore runs
        diagonally through a matrix. Otherwise it could lie within one column, which perhaps only one site trains.
        The few values that remain are cut in the same way.
        """
        found = []
        for segment in self.segments:
            start, end, size = segment.start, segment.stop, segment.stop - segment.start
            while end - start >= BLOCK:
                width = next(width for width in range((end - start) // BLOCK, 0, -1) if gcd(width, size) == 1)
                found.append((start, width))
                start += BLOCK * width
        return found
