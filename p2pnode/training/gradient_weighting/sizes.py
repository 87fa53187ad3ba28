"""Defines the bytes in which a site states its gradient sizes.

Each tensor counts as a matrix, whose rows are its first dimension. The size of a weight is the size of its row times
that of its column, as in Adafactor (arXiv 1804.04235). Each takes one byte, a *code* on a logarithmic scale. Any bytes
are a valid statement, so a receiver has nothing to check.
"""

import math
from collections.abc import Sequence
from itertools import compress

import numpy as np
from numpy.typing import NDArray

from p2pnode.aggregation.gradient_sizes import CODE_OF_ONE, CODES_PER_OCTAVE, SIZES, UNSTATED, Codes, Part

WEIGHTS_PER_BYTE, SMALL_BYTES = 98, 200_000
"""The sizes take at most one byte for so many weights, or else `SMALL_BYTES`. That is 2 % of an update in `int4`."""


class SizeFormat:
    """The layout of the gradient sizes of a model, which all members derive from the shapes of its exchanged tensors.

    Narrow tensors would need nearly as many sizes as they have weights. If the sizes do not fit into their bytes, those
    that stand for the fewest weights are left out. Only one size for each tensor always remains.

    Attributes:
        parts: the place of each tensor, in the order of the flat vector.
        nbytes: the length of a statement.
    """

    def __init__(self, shapes: Sequence[Sequence[int]]) -> None:
        length, least = sum(map(math.prod, shapes)), 1
        while True:
            self.parts = _parts(shapes, least)
            self.nbytes = self.parts[-1].columns.stop
            if self.nbytes <= bytes_max(length) or least > length:
                break
            least *= 2
        self._starts = np.unique([(part.rows.start, part.rows.stop % self.nbytes) for part in self.parts])
        self._rows = self._starts.searchsorted([part.rows.start for part in self.parts])

    def in_all_rows(self, holds: NDArray[np.bool_]) -> NDArray[np.bool_]:
        """Reduces a condition of shape (…, nbytes) to whether it holds in all rows of each tensor: (…, tensors)."""
        return np.logical_and.reduceat(holds, self._starts, axis=-1).take(self._rows, axis=-1)

    def encode(self, moments: NDArray[np.float64], known: Sequence[bool]) -> Codes:
        """Returns a site's statement, of shape (nbytes,).

        Sizes are relative to the mean size of all the site's weights. So the scale of its loss and the size of its
        batches, which Adam ignores, do not change the site's weight either.

        Args:
            moments: the mean second moment of each row and column, in the places that `parts` name.
            known: for each tensor, whether its moments are known. Those that are not finite count as unknown.
        """
        sizes, is_stated = np.sqrt(np.abs(moments)), np.zeros(self.nbytes, bool)
        is_finite = np.logical_and.reduceat(np.isfinite(sizes), self._starts[self._rows])
        parts = list(compress(self.parts, is_finite & known))
        total, length = 0.0, sum(part.length for part in parts)
        for part in parts:
            rows, columns = sizes[part.rows], sizes[part.columns]
            if part.has_columns:
                usual = math.sqrt(mean_of(np.square(rows)))
                columns[:] = columns / usual if usual else 1
            total += part.length * mean_of(rows) * (mean_of(columns) if part.has_columns else 1)
        for part in parts if total else ():
            sizes[part.rows] *= length / total
            is_stated[part.rows.start : part.columns.stop] = True
        codes = np.full(self.nbytes, UNSTATED, np.uint8)
        codes[is_stated] = coded(sizes[is_stated])
        return codes

    def aligned(self, stated: Codes) -> Codes:
        """Returns statements, of shape (sites, nbytes), on the scale of the first.

        `encode` scales a site's sizes by all tensors that it knows. So a site that freezes a tensor, or trains it by
        SGD, has another scale than its peers. A statement with other tensors than the first is shifted, so that both
        have the same total over the tensors that they share. All others stay as they are.
        """
        is_stated = self.in_all_rows(stated != UNSTATED)
        if (is_stated == is_stated[0]).all():
            return stated
        shared = is_stated & is_stated[0]
        unlike = np.flatnonzero((is_stated != is_stated[0]).any(axis=1) & shared.any(axis=1))
        if not len(unlike):
            return stated
        totals, aligned = np.stack([_totals(part, stated) for part in self.parts], axis=1), stated.copy()
        for site in unlike:
            own, theirs = totals[0, shared[site]].sum(), totals[site, shared[site]].sum()
            shift = round(CODES_PER_OCTAVE * math.log2(own / theirs)) if theirs else 0
            for part in compress(self.parts, is_stated[site]):
                aligned[site, part.rows] = (stated[site, part.rows].astype(int) + shift).clip(1, len(SIZES) - 1)
        return aligned


def mean_of(numbers: NDArray[np.floating]) -> float:
    """Returns the mean of a vector with the bits of `np.mean`, which takes three times as long for a short one."""
    return float(numbers.dtype.type(float(np.add.reduce(numbers)) / len(numbers)))


def _totals(part: Part, stated: Codes) -> NDArray[np.float64]:
    """Returns the sum of the sizes of a tensor's weights in each of these statements."""
    rows = SIZES.take(stated[:, part.rows]).mean(axis=1, dtype=np.float64)
    columns = SIZES.take(stated[:, part.columns]).mean(axis=1, dtype=np.float64) if part.has_columns else 1.0
    totals: NDArray[np.float64] = part.length * rows * columns
    return totals


def bytes_max(length: int) -> int:
    """Returns the most bytes that the sizes of a model with so many weights take, unless it has more tensors."""
    return max(SMALL_BYTES, length // WEIGHTS_PER_BYTE)


def _parts(shapes: Sequence[Sequence[int]], least: int) -> list[Part]:
    """Returns the tensors' places, if each size of a row or a column must stand for at least `least` weights."""
    parts, weights, sizes = [], 0, 0
    for shape in shapes:
        height, width = math.prod(shape[:1]), math.prod(shape[1:])
        rows = slice(sizes, sizes + (height if height and width >= least else 1))
        columns = slice(rows.stop, sizes := rows.stop + (width if width > 1 and height >= least else 0))
        parts.append(Part(slice(weights, weights := weights + height * width), width, rows, columns))
    return parts


def coded(sizes: NDArray[np.float64]) -> Codes:
    """Returns the codes that are nearest to these sizes."""
    octaves = np.log2(sizes.clip(SIZES[UNSTATED + 1], SIZES[-1]))
    codes: Codes = np.rint(CODE_OF_ONE + CODES_PER_OCTAVE * octaves).astype(np.uint8)
    return codes
