"""Pre-aggregations: steps that replace the points by weighted sums of them before a rule runs.

Each step is a matrix of weights, so most pipelines need no further pass over the vectors.
"""

from random import Random

import numpy as np

from p2pnode.aggregation.rules.points import Array, WeightedPoints


def nearest_neighbour_mixing(points: WeightedPoints, f: int) -> WeightedPoints:
    """Replace each point by the mean of the q−f nearest to it, itself included; ties go to the lower index.

    Source: NNM, arXiv 2302.01772.
    """
    q = len(points)
    nearest = np.argsort(points.squared - np.eye(q), axis=1, kind="stable")[:, : q - f]
    weights = np.zeros((q, q))
    np.put_along_axis(weights, nearest, 1 / (q - f), axis=1)
    return points.combined(weights)


def bucketing(points: WeightedPoints, s: int, seed: int) -> WeightedPoints:
    """The means of ⌈q/s⌉ random buckets of s points, the last one possibly smaller. Source: arXiv 2006.09365.

    f Byzantine vectors spoil at most f buckets. Only `seed` and q determine the buckets. Change the seed every round,
    or a Byzantine node knows its bucket before it sends.
    """
    q = len(points)
    order = Random(f"bucketing {seed}").sample(range(q), q)
    weights = np.zeros((-(-q // s), q))
    for bucket, first in enumerate(range(0, q, s)):
        members = order[first : first + s]
        weights[bucket, members] = 1 / len(members)
    return points.combined(weights)


def clip(points: WeightedPoints, c: float) -> WeightedPoints:
    """Shorten every point longer than c > 0 to length c."""
    return points.combined(np.diag(shortening(points.squared_norms, c)))


def adaptive_robust_clip(points: WeightedPoints, f: int) -> WeightedPoints:
    """Shorten the ⌊2f(q−f)/q⌋ longest points to the length of the next one. Source: ARC, arXiv 2405.14432."""
    q = len(points)
    clipped = 2 * f * (q - f) // q
    return clip(points, float(np.sqrt(np.sort(points.squared_norms)[q - clipped - 1])))


def shortening(squared: Array, length: float) -> Array:
    """The factors that shorten vectors of these squared lengths to at most `length`."""
    lengths = np.sqrt(squared)
    return np.divide(length, lengths, out=np.ones_like(lengths), where=lengths > length)
