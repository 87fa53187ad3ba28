"""Rules by Krum's score: Krum, Multi-Krum, Bulyan and Multi-Bulyan.

The score of a point is the sum of its squared distances to its q−f−2 nearest others. Ties go to the lower index.
"""

from functools import partial

import numpy as np

from p2pnode.aggregation.rules.coordinate import mean_around_median
from p2pnode.aggregation.rules.points import Array, RuleResult, WeightedPoints


def scores(squared: Array, f: int) -> Array:
    """The Krum scores, (q,), from (q, q) squared distances.

    Bulyan also scores its last 2f+1 or 2f+2 points, where q−f−2 may be 0. Then one neighbour counts, if there is one.
    """
    q = len(squared)
    others = squared + np.diag(np.full(q, np.inf))  # an equal point is a neighbour, the point itself is not
    nearest = np.sort(others, axis=1)[:, : min(max(1, q - f - 2), q - 1)]
    total: Array = nearest.sum(axis=1)
    return total


def krum(points: WeightedPoints, f: int) -> RuleResult:
    """The point with the lowest score. Source: Krum, arXiv 1703.02757."""
    return points.mean_of([int(np.argmin(scores(points.squared, f)))])


def multi_krum(points: WeightedPoints, f: int, m: int | None = None) -> RuleResult:
    """The mean of the m points with the lowest scores, by default q−f−2.

    Source: Krum, arXiv 1703.02757; Multi-Krum, arXiv 1905.04374.
    """
    return points.mean_of(_best(scores(points.squared, f), multi_krum_most(len(points), f) if m is None else m))


def multi_krum_most(q: int, f: int) -> int:
    """The largest m: q−f−2, but at least 1."""
    return max(1, q - f - 2)


def bulyan(points: WeightedPoints, f: int) -> RuleResult:
    """Per coordinate, the mean of the q−4f values nearest to the median of q−2f points that Krum selects one by one.

    After each selection the remaining points are scored again. No averaged value is farther from that median than some
    honest value. Source: Bulyan, arXiv 1802.07927.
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
    """Per coordinate, the mean of the q−4f−2 values nearest to the median of q−2f−2 means by Multi-Krum.

    Mean k = 0, 1, … averages the q−f−2−k best of the remaining points. Then the best one is removed, and the rest are
    scored again. Source: Multi-Bulyan, arXiv 1905.04374.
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
