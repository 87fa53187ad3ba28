"""These rules average vectors whose covariance has a small largest eigenvalue. SMEA searches subsets, and CAF filters.

The covariance of q points has the same nonzero eigenvalues as the (q, q) matrix of their inner products about the mean
μ. These follow from the squared distances D: ⟨x_i − μ, x_j − μ⟩ = −½ (D − D̄_i − D̄_j + D̄)_ij, with weighted means D̄.
"""

from itertools import combinations, islice

import numpy as np
import torch

from p2pnode.aggregation.rules.points import Array, RuleResult, WeightedPoints

BATCH = 1024
"""The rule SMEA computes the eigenvalues for this many subsets of the points in one call."""


def smallest_maximum_eigenvalue(points: WeightedPoints, f: int) -> RuleResult:
    """Return the mean of that subset of q−f of the q points whose covariance has the smallest maximum eigenvalue.

    The function tries all subsets. Of several equally good ones, it takes the lexicographically first.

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
    """Return a weighted mean of the q points, after filtering out those that stand out in the direction of most
    variance.

    All weights start at 1. While their sum exceeds q−2f, a pass multiplies each weight by 1 − p/max p. Here p is the
    point's squared distance from the weighted mean along the covariance's top eigenvector, and the maximum is over the
    points of positive weight. So each pass removes a point, and there are at most q−1 passes. The result uses the
    weights of the pass whose covariance has the smallest maximum eigenvalue.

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
        # torch computes the eigenvectors, because NumPy's library would start threads that keep the cores busy
        # afterwards.
        covariance = torch.from_numpy(gram * root[:, None] * root)
        values, directions = (part.numpy() for part in torch.linalg.eigh(covariance))
        if values[-1] < least:
            least, best = values[-1], weights
        along = (directions[:, -1] / root) ** 2
        weights = weights.copy()
        weights[rows] = mass * (1 - along / along.max())
    return points.mean(best)


def _inner_products(squared: Array, share: Array | None = None) -> Array:
    """Return the inner products of q points about their weighted mean, computed from their squared distances.

    `squared` and the result have the shape (…, q, q). `share` has the mean's (q,) weights, which add up to 1 and are
    equal by default.
    """
    q = squared.shape[-1]
    share = np.full(q, 1 / q) if share is None else share
    of_rows = squared @ share
    total = of_rows @ share
    gram: Array = (of_rows[..., :, None] + of_rows[..., None, :] - squared - total[..., None, None]) / 2
    return gram
