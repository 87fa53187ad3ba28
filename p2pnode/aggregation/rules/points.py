"""This module represents the inputs of rules that compare whole vectors, together with their squared distances.

A *row* is one of the q input vectors. A *point* is a row, or a weighted sum of rows that an earlier step has made.
Nearly every such rule needs the distances once, and its result is one weighted mean of the rows. All work in between is
done in float64 on (q, q) matrices: a point is stored as its weights, and the distances between points follow from the
distances between rows.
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
"""Squared distances are capped at this value, so that a sum of a million of them stays finite. Only float64 vectors can
exceed it.
"""

EPSILON = float(np.finfo(np.float64).eps)

ROUNDING_MAX = 1e-6
"""A squared distance between weighted sums is derived from the distances between the input vectors only if its relative
rounding error is at most this. That is about the error of a float32 vector.
"""


class RuleResult(NamedTuple):
    """A RuleResult is the output of an aggregation rule.

    Attributes:
        vector: the aggregate, of shape (d,).
        kept: the sorted indices of the input vectors that contribute to the aggregate.
    """

    vector: Tensor
    kept: tuple[int, ...]


class WeightedPoints:
    """WeightedPoints are the m vectors that a rule aggregates, each stored as a weighted sum of the q input vectors.

    The input vectors are called rows, and must be finite. Point i is Σⱼ weights[i, j]·rows[j], where `weights` has the
    shape (m, q) and no negative entry. In a new instance the points are the rows themselves.
    """

    def __init__(self, rows: Rows) -> None:
        self.rows = rows
        self.weights = np.eye(len(rows))
        # Derived points refer to the instance whose points are the rows. That instance has None here, not itself,
        # because a reference cycle would keep the rows in memory until the garbage collector runs.
        self._given: WeightedPoints | None = None

    def __len__(self) -> int:
        return len(self.weights)

    def combined(self, weights: Array) -> WeightedPoints:
        """Return k new points, each a weighted sum of these m points, for `weights` of shape (k, m)."""
        sums = WeightedPoints(self.rows)
        sums.weights, sums._given = weights @ self.weights, self if self._given is None else self._given
        return sums

    @cached_property
    def vectors(self) -> Rows:
        """Return the m points as actual vectors of length d, by computing their weighted sums of the input vectors."""
        return self.rows if self._given is None else coordinate.combine_rows(self.rows, self.weights)

    @cached_property
    def squared(self) -> Array:
        """Return the (m, m) matrix of squared Euclidean distances between the m points.

        It is symmetric, has no negative entry, and is exactly 0 between points that have the same weights.
        """
        m, q = self.weights.shape
        # Deriving them from the rows' distances takes m²·q² steps, measuring them m·(m + q)·d.
        if self._given is not None and m * q * q < (m + q) * len(self.rows[0]):
            derived, rounding = _derive(self.weights, self._given._with_origin(self.weights))
            if (rounding <= ROUNDING_MAX * derived).all():
                return derived
        return self._bounded(distance.pairwise_squared_distances(self.vectors))

    @cached_property
    def squared_norms(self) -> Array:
        """Return the squared Euclidean length of each of the m points, as an array of shape (m,)."""
        return self._bounded(distance.squared_norms(self.vectors))

    def squared_from(self, point: Tensor) -> Array:
        """Return the squared Euclidean distance of each of the m points from `point`, as an array of shape (m,).

        `point` must have the shape (d,), and the dtype and device of the input vectors.
        """
        return self._bounded(distance.squared_distances(self.vectors, point))

    def mean_of(self, chosen: Iterable[int]) -> RuleResult:
        """Return the plain mean of the points with these indices, as a rule's result. At least one index is needed."""
        weights = np.zeros(len(self))
        weights[list(chosen)] = 1
        return self.mean(weights)

    def mean(self, weights: Array) -> RuleResult:
        """Return the weighted mean Σᵢ wᵢ·pᵢ / Σᵢ wᵢ of the points pᵢ, as a rule's result.

        `weights` has the shape (m,). No weight may be negative, and at least one must be positive.
        """
        of_rows = weights @ self.weights
        kept = np.flatnonzero(of_rows)
        return RuleResult(self._of_rows(of_rows, kept, float(of_rows.sum() / weights.sum())), tuple(kept.tolist()))

    def each(self, vector: Tensor) -> RuleResult:
        """Return `vector` as a rule's result that counts every input vector as kept which is part of any point."""
        return RuleResult(vector, tuple(np.flatnonzero(self.weights.any(axis=0)).tolist()))

    def by_coordinate(self, kernel: Callable[..., Tensor]) -> RuleResult:
        """Apply a coordinate-wise rule, such as the median, to the points, and return its result.

        `kernel` is a function of the module `coordinate`. It takes the input vectors, and the points' `weights` or
        None.
        """
        return self.each(kernel(self.rows, weights=None if self._given is None else self.weights))

    def _of_rows(self, weights: Array, kept: NDArray[np.intp], total: float) -> Tensor:
        """Return the weighted mean of the input vectors with the indices `kept`, multiplied by `total`.

        `total` is 1, unless clipping has shortened some points. If no vector is kept, the result is zero.
        """
        if not len(kept):
            return torch.zeros_like(self.rows[0])
        # A plain mean is exact for equal rows, and never leaves their range.
        if np.ptp(weights[kept]) == 0:
            vector = coordinate.mean([self.rows[row] for row in kept.tolist()])
        else:
            shares = weights[kept] / weights.sum()
            vector = coordinate.combine_rows([self.rows[row] for row in kept], shares[None])[0]
        return vector if abs(total - 1) < 1e-9 else vector.mul_(total)

    def _with_origin(self, weights: Array) -> Array:
        """Return the (q+1, q+1) matrix of squared distances among the q input vectors and the origin, which comes last.

        If each row of `weights` sums to 1, the distances from the origin are not needed, and are left at 0.
        """
        squared = np.zeros((len(self) + 1, len(self) + 1))
        squared[:-1, :-1] = self.squared
        if np.abs(weights.sum(axis=1) - 1).max() > 1e-9:
            squared[:-1, -1] = squared[-1, :-1] = self.squared_norms
        return squared

    def _bounded(self, squared: Tensor) -> Array:
        """Return the squared distances as a NumPy array, capped at `FARTHEST`.

        Raises:
            NonFiniteInput: a distance is not finite although the vectors are not float64, so a vector has NaN or
                infinity.
        """
        array = squared.cpu().numpy()
        if self.rows[0].dtype != torch.float64 and not np.isfinite(array).all():
            raise NonFiniteInput
        bounded: Array = np.minimum(array, FARTHEST)
        return bounded


def _derive(weights: Array, squared: Array) -> tuple[Array, Array]:
    """Compute the squared distances between m weighted sums of vectors from the squared distances between the vectors.

    The formula is ‖Σ uⱼ·xⱼ‖² = −½ Σ uⱼ·uₖ·‖xⱼ − xₖ‖², where Σ uⱼ = 0. The difference u of two sums' weights is taken
    first, so a far vector with the same weight in both adds no rounding error. A far vector that is clipped to nearly
    nothing may still hide all other distances.

    Args:
        weights: the (m, q) weights of the sums. The origin gets the weight that makes each row add up to 1.
        squared: the (q+1, q+1) squared distances among the q vectors and the origin, which comes last.

    Returns:
        The squared distances between the sums, and an estimate of the rounding error of each. Both are (m, m).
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
