"""These rules select vectors by Krum's score: Krum, Multi-Krum, Bulyan and Multi-Bulyan.

Among q points, a point's score is the sum of its squared distances to the q−f−2 nearest other points. A lower score is
better, and of two equal scores the one with the lower index wins.
"""

from functools import partial

import numpy as np

from p2pnode.aggregation.rules.coordinate import mean_around_median
from p2pnode.aggregation.rules.points import Array, RuleResult, WeightedPoints


def scores(squared: Array, f: int) -> Array:
    """Return the Krum score of each of q points: the sum of its squared distances to its q−f−2 nearest other points.

    `squared` is the (q, q) matrix of squared distances. Bulyan also scores its last 2f+1 or 2f+2 points, where q−f−2
    may be 0. Then the nearest neighbour counts, if there is one.
    """
    q = len(squared)
    # A point is not its own neighbour, but another point at distance 0 is one.
    others = squared + np.diag(np.full(q, np.inf))
    nearest = np.sort(others, axis=1)[:, : min(max(1, q - f - 2), q - 1)]
    total: Array = nearest.sum(axis=1)
    return total


def krum(points: WeightedPoints, f: int) -> RuleResult:
    """Return the one of the q points that has the least sum of squared distances to its q−f−2 nearest neighbours.

    Source: Krum, arXiv 1703.02757.
    """
    return points.mean_of([int(np.argmin(scores(points.squared, f)))])


def multi_krum(points: WeightedPoints, f: int, m: int | None = None) -> RuleResult:
    """Return the mean of the m points that have the lowest Krum scores. For q points, m is q−f−2 by default.

    A point's score is the sum of its squared distances to its q−f−2 nearest neighbours.

    Source: Krum, arXiv 1703.02757; Multi-Krum, arXiv 1905.04374.
    """
    return points.mean_of(_best(scores(points.squared, f), multi_krum_most(len(points), f) if m is None else m))


def multi_krum_most(q: int, f: int) -> int:
    """Return the largest number of the q points that Multi-Krum may average, which is q−f−2, but at least 1."""
    return max(1, q - f - 2)


def bulyan(points: WeightedPoints, f: int) -> RuleResult:
    """Select q−2f of the q points by Krum, and return for each coordinate the mean of the q−4f values nearest their
    median.

    Krum selects the points one by one, and scores the remaining points again after each selection. No averaged value is
    farther from that median than some honest value.

    Source: Bulyan, arXiv 1802.07927.
    """
    q = len(points)
    remaining = np.arange(q)
    chosen = []
    for _ in range(q - 2 * f):
        best = int(np.argmin(scores(points.squared[np.ix_(remaining, remaining)], f)))
        chosen.append(int(remaining[best]))
        remaining = np.delete(remaining, best)
    selected = points.combined(np.eye(q)[chosen])
    return selected.by_coordinate(partial(mean_around_median, keep=q - 4 * f))


def multi_bulyan(points: WeightedPoints, f: int) -> RuleResult:
    """Aggregate q points by Multi-Bulyan, which takes a mean around the median of several results of Multi-Krum.

    It first computes q−2f−2 means. Mean k = 0, 1, … averages the q−f−2−k remaining points with the best Krum scores.
    Then the best point is removed, and the rest are scored again. For each coordinate, the result is the mean of those
    q−4f−2 values of these means that are nearest to their median.

    Source: Multi-Bulyan, arXiv 1905.04374.
    """
    q = len(points)
    most = multi_krum_most(q, f)
    rounds = max(1, q - 2 * f - 2)
    weights = np.zeros((rounds, q))
    remaining = np.arange(q)
    for k in range(rounds):
        best = _best(scores(points.squared[np.ix_(remaining, remaining)], f), most - k)
        weights[k, remaining[best]] = 1 / len(best)
        remaining = np.delete(remaining, best[0])
    return points.combined(weights).by_coordinate(partial(mean_around_median, keep=rounds - 2 * f))


def _best(values: Array, count: int) -> list[int]:
    chosen: list[int] = np.argsort(values, kind="stable")[:count].tolist()
    return chosen
