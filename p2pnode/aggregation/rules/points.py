"""The points that whole-vector rules select from: rows, or weighted sums of rows, with their squared distances.

Nearly every such rule needs the distances once, and its result is one weighted mean of the rows. All work in between is
float64 on (q, q) numbers: a point is its weights, and distances between points follow from distances between rows.
"""

from collections.abc import Callable, Iterable
from functools import cached_property
from typing import NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from p2pnode.aggregation.kernels.interface import NonFiniteInput
from p2pnode.aggregation.rows import Rows
from p2pnode.aggregation.rules import coordinate, distance

Array = NDArray[np.float64]

FARTHEST = 1e300
"""Cap on squared distances, so that sums of a million stay finite. Only float64 rows can exceed it."""

EPSILON = float(np.finfo(np.float64).eps)

ROUNDING_MAX = 1e-6
"""Largest relative rounding error of a derived squared distance: about that of a float32 vector."""


class RuleResult(NamedTuple):
    """A rule's output vector, (d,), and the sorted indices of the rows in it."""

    vector: Tensor
    kept: tuple[int, ...]


class WeightedPoints:
    """m points, each a weighted sum Σⱼ wⱼ·xⱼ of q finite rows with (m, q) `weights` ≥ 0. At first the rows."""

    def __init__(self, rows: Rows) -> None:
        self.rows = rows
        self.weights = np.eye(len(rows))
        # For derived points, the points that are the rows. None rather than self: a reference cycle would keep the rows
        # in memory until the garbage collector runs.
        self._given: WeightedPoints | None = None

    def __len__(self) -> int:
        return len(self.weights)

    def combined(self, weights: Array) -> "WeightedPoints":
        """k weighted sums of these points, for (k, m) weights."""
        sums = WeightedPoints(self.rows)
        sums.weights, sums._given = weights @ self.weights, self if self._given is None else self._given
        return sums

    @cached_property
    def vectors(self) -> Rows:
        """The m points as vectors."""
        return self.rows if self._given is None else coordinate.combine_rows(self.rows, self.weights)

    @cached_property
    def squared(self) -> Array:
        """(m, m), squared distances between the points: symmetric, ≥ 0, and 0 between points of equal weights."""
        m, q = self.weights.shape
        # Deriving them from the rows' distances takes m²·q² steps, measuring them m·(m + q)·d.
        if self._given is not None and m * q * q < (m + q) * len(self.rows[0]):
            derived, rounding = _derive(self.weights, self._given._with_origin(self.weights))
            if (rounding <= ROUNDING_MAX * derived).all():
                return derived
        return self._bounded(distance.pairwise_squared_distances(self.vectors))

    @cached_property
    def squared_norms(self) -> Array:
        """(m,), squared lengths of the points."""
        return self._bounded(distance.squared_norms(self.vectors))

    def squared_from(self, point: Tensor) -> Array:
        """(m,), squared distances of the points from `point`, (d,), of the rows' dtype and device."""
        return self._bounded(distance.squared_distances(self.vectors, point))

    def mean_of(self, chosen: Iterable[int]) -> RuleResult:
        """The mean of the points with these indices, at least one."""
        weights = np.zeros(len(self))
        weights[list(chosen)] = 1
        return self.mean(weights)

    def mean(self, weights: Array) -> RuleResult:
        """Σᵢ wᵢ·pᵢ / Σᵢ wᵢ of the points, for (m,) weights ≥ 0, not all 0."""
        of_rows = weights @ self.weights
        kept = np.flatnonzero(of_rows)
        return RuleResult(self._of_rows(of_rows, kept, float(of_rows.sum() / weights.sum())), tuple(kept.tolist()))

    def each(self, vector: Tensor) -> RuleResult:
        """A result to which every point contributes."""
        return RuleResult(vector, tuple(np.flatnonzero(self.weights.any(axis=0)).tolist()))

    def by_coordinate(self, kernel: Callable[..., Tensor]) -> RuleResult:
        """The result of a rule of `coordinate`, which takes the rows and optionally `weights`."""
        return self.each(kernel(self.rows, weights=None if self._given is None else self.weights))

    def _of_rows(self, weights: Array, kept: NDArray[np.intp], total: float) -> Tensor:
        """The weighted mean of the kept rows, times `total`, which is below 1 where points were clipped."""
        if not len(kept):
            return torch.zeros_like(self.rows[0])
        if np.ptp(weights[kept]) == 0:  # exact for equal rows, and never outside their range
            vector = coordinate.mean([self.rows[row] for row in kept.tolist()])
        else:
            shares = weights[kept] / weights.sum()
            vector = coordinate.combine_rows([self.rows[row] for row in kept], shares[None])[0]
        return vector if abs(total - 1) < 1e-9 else vector.mul_(total)

    def _with_origin(self, weights: Array) -> Array:
        """(q+1, q+1), squared distances between the rows and, last, the origin.

        Distances from the origin are 0 if no weights need them, which is if all sum to 1.
        """
        squared = np.zeros((len(self) + 1, len(self) + 1))
        squared[:-1, :-1] = self.squared
        if np.abs(weights.sum(axis=1) - 1).max() > 1e-9:
            squared[:-1, -1] = squared[-1, :-1] = self.squared_norms
        return squared

    def _bounded(self, squared: Tensor) -> Array:
        array = squared.cpu().numpy()
        if self.rows[0].dtype != torch.float64 and not np.isfinite(array).all():
            raise NonFiniteInput
        bounded: Array = np.minimum(array, FARTHEST)
        return bounded


def _derive(weights: Array, squared: Array) -> tuple[Array, Array]:
    """Squared distances between weighted sums, and the rounding error of each; both (m, m).

    ‖Σ uⱼ·xⱼ‖² = −½ Σ uⱼ·uₖ·‖xⱼ − xₖ‖² where Σ uⱼ = 0. The difference u of two points' weights is taken first, so a far
    row with the same weight in both adds no rounding. A far row clipped to nearly nothing may still hide all distances.
    `squared` is from `_with_origin`, and the origin's weight makes each sum 1.
    """
    full = np.column_stack([weights, 1 - weights.sum(axis=1)])
    derived, rounding = np.zeros((2, len(full), len(full)))
    for row in range(len(full) - 1):
        one, others = full[row], full[row + 1 :]
        difference = one - others
        derived[row, row + 1 :] = np.einsum("mj,mj->m", difference @ squared, difference) / -2
        size = np.where(difference == 0, 0, one + others)
        rounding[row, row + 1 :] = np.einsum("mj,mj->m", np.abs(difference) @ squared, size) * 4 * EPSILON
    derived = np.maximum(derived, 0)
    return derived + derived.T, rounding + rounding.T
