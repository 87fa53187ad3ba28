"""Rules by the largest eigenvalue of a covariance: SMEA searches all subsets, CAF filters by weights.

The covariance of q points has the same nonzero eigenvalues as the (q, q) matrix of their inner products about the mean
μ. These follow from the squared distances D: ⟨x_i − μ, x_j − μ⟩ = −½ (D − D̄_i − D̄_j + D̄)_ij, with weighted means D̄.
"""

from itertools import combinations, islice

import numpy as np
import torch

from p2pnode.aggregation.rules.points import Array, RuleResult, WeightedPoints

BATCH = 1024
"""Subsets whose eigenvalues are computed together."""


def smallest_maximum_eigenvalue(points: WeightedPoints, f: int) -> RuleResult:
    """The mean of the q−f points whose covariance has the smallest maximum eigenvalue; ties go to the first subset.

    Source: SMEA, arXiv 2302.04787.
    """
    q = len(points)
    subsets = combinations(range(q), q - f)
    least, chosen = np.inf, tuple(range(q - f))
    while batch := list(islice(subsets, BATCH)):
        rows = np.array(batch)
        largest = np.linalg.eigvalsh(_inner_products(points.squared[rows[:, :, None], rows[:, None, :]]))[:, -1]
        first = int(np.argmin(largest))
        if largest[first] < least:
            least, chosen = largest[first], batch[first]
    return points.mean_of(chosen)


def covariance_filter(points: WeightedPoints, f: int) -> RuleResult:
    """The weighted mean whose covariance has the least maximum eigenvalue among all passes of a filter.

    All weights start at 1. While their sum exceeds q−2f, a pass multiplies each by 1 − p/max p. Here p is the squared
    distance from the weighted mean along the top eigenvector, and the maximum is over points of positive weight. So
    each pass removes a point, and there are at most q−1 passes.

    Source: CAF, Towards trustworthy federated learning with untrusted participants, ICML 2025.
    """
    q = len(points)
    weights = np.ones(q)
    least, best = np.inf, weights
    while weights.sum() > q - 2 * f:
        rows = np.flatnonzero(weights)
        mass = weights[rows]
        share, root = mass / mass.sum(), np.sqrt(mass / mass.sum())
        gram = _inner_products(points.squared[np.ix_(rows, rows)], share)
        # With torch: NumPy's library would start threads that keep the cores busy afterwards.
        covariance = torch.from_numpy(gram * root[:, None] * root)
        values, directions = (part.numpy() for part in torch.linalg.eigh(covariance))
        if values[-1] < least:
            least, best = values[-1], weights
        along = (directions[:, -1] / root) ** 2
        weights = weights.copy()
        weights[rows] = mass * (1 - along / along.max())
    return points.mean(best)


def _inner_products(squared: Array, share: Array | None = None) -> Array:
    """The inner products, (…, q, q), about the mean by (q,) weights of sum 1, equal by default."""
    q = squared.shape[-1]
    share = np.full(q, 1 / q) if share is None else share
    of_rows = squared @ share
    total = of_rows @ share
    gram: Array = (of_rows[..., :, None] + of_rows[..., None, :] - squared - total[..., None, None]) / 2
    return gram
