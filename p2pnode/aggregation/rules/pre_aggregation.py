"""A pre-aggregation is a step that replaces the input vectors by weighted sums of them before a rule aggregates them.

Each such step only computes a matrix of weights, so most pipelines need no further pass over the vectors.
"""

from random import Random

import numpy as np

from p2pnode.aggregation.rules.points import Array, WeightedPoints


def nearest_neighbour_mixing(points: WeightedPoints, f: int) -> WeightedPoints:
    """Return new points, in which each of the q points is replaced by the mean of the q−f points nearest to it.

    A point counts among its own nearest points. Of two equally near points, the one with the lower index is taken.

    Source: NNM, arXiv 2302.01772.
    """
    q = len(points)
    nearest = np.argsort(points.squared - np.eye(q), axis=1, kind="stable")[:, : q - f]
    weights = np.zeros((q, q))
    np.put_along_axis(weights, nearest, 1 / (q - f), axis=1)
    return points.combined(weights)


def bucketing(points: WeightedPoints, s: int, seed: int) -> WeightedPoints:
    """Deal the q points at random into ⌈q/s⌉ buckets of s points, and return the buckets' means as new points.

    The last bucket may be smaller. f Byzantine vectors spoil at most f buckets. The shuffle depends only on `seed` and
    q. Change the seed in every round, or a Byzantine node knows its bucket before it sends.

    Source: arXiv 2006.09365.
    """
    q = len(points)
    order = Random(f"bucketing {seed}").sample(range(q), q)
    weights = np.zeros((-(-q // s), q))
    for bucket, first in enumerate(range(0, q, s)):
        members = order[first : first + s]
        weights[bucket, members] = 1 / len(members)
    return points.combined(weights)


def clip(points: WeightedPoints, c: float) -> WeightedPoints:
    """Return the points, with every one whose Euclidean length exceeds c > 0 scaled down to the length c."""
    return points.combined(np.diag(shortening(points.squared_norms, c)))


def adaptive_robust_clip(points: WeightedPoints, f: int) -> WeightedPoints:
    """Return the q points, with the ⌊2f(q−f)/q⌋ longest ones scaled down to the length of the next longest one.

    Source: ARC, arXiv 2405.14432.
    """
    q = len(points)
    clipped = 2 * f * (q - f) // q
    return clip(points, float(np.sqrt(np.sort(points.squared_norms)[q - clipped - 1])))


def shortening(squared: Array, length: float) -> Array:
    """Return, for each squared length in `squared`, the factor that scales such a vector down to at most `length`.

    The factor is 1 for a vector that is short enough.
    """
    lengths = np.sqrt(squared)
    return np.divide(length, lengths, out=np.ones_like(lengths), where=lengths > length)
