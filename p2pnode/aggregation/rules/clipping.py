"""These rules limit how hard far points pull on a centre: the geometric median, Huber means, and centred clipping."""

from collections.abc import Callable
from math import sqrt

import numpy as np
from torch import Tensor

from p2pnode.aggregation.huber import floored_huber_weights, huber_weights
from p2pnode.aggregation.rules.coordinate import median
from p2pnode.aggregation.rules.points import Array, RuleResult, WeightedPoints
from p2pnode.aggregation.rules.pre_aggregation import shortening

STEPS_MAX = 2_000
"""Weiszfeld's algorithm for the geometric median takes at most this many iterations.

It converges geometrically, except if the median is very near an input point. In that case either of the two serves
learning equally well.
"""

TOLERANCE = 1e-12
"""Weiszfeld's algorithm for the geometric median stops when an iteration moves the estimate by at most this fraction of
the points' median distance from the estimate.
"""

REACH = 1e8
"""An outlier that is farther from the most central point than this many times the median distance is moved to that
distance before a rule runs.

Its squared distances would otherwise hide all others in float64. The move shifts the geometric median by at most 1e-8
of the median distance.
"""


def geometric_median(points: WeightedPoints) -> RuleResult:
    """Return the geometric median, the vector that has the least sum of distances to the points.

    If a whole line segment has the least sum, the result is the first input point on it.

    The function runs Weiszfeld's algorithm on the points' weights, and starts at the input point with the least sum. If
    that point is not the median, the first step leaves it. From then on the sum only falls, so the estimate meets no
    other input point, where the weights would be infinite.

    Source: Weiszfeld. The first step is from Vardi and Zhang, The multivariate L1-median, PNAS 97, 2000. RFA, arXiv
        1912.13445, uses the rule in learning.
    """
    points = _within_reach(points)
    return points.mean(_weiszfeld(points.squared))


def huber_mean(points: WeightedPoints, f: int) -> RuleResult:
    """Return a weighted mean of the points, on which the f farthest ones pull only as hard as the next farthest one.

    `huber_weights` computes the weights. With f = 0 the result is the plain mean.
    """
    return _weighted_by(huber_weights, points, f)


def floored_huber_mean(points: WeightedPoints, f: int) -> RuleResult:
    """Return a Huber mean that also limits the joint pull of points in one direction; see `floored_huber_weights`.

    It is only the first stage of `judged-huber-mean`. `p2pnode.Aggregator` is the whole rule, with its memory.
    """
    return _weighted_by(floored_huber_weights, points, f)


def _weighted_by(weigh: Callable[[Array, int, Array], Array], points: WeightedPoints, f: int) -> RuleResult:
    """Return the mean of the points with the weights of a Huber mean, in which all points have the same prior."""
    points = _within_reach(points) if f else points
    return points.mean(weigh(points.squared / -2, f, np.ones(len(points))))


def _within_reach(points: WeightedPoints) -> WeightedPoints:
    """Return the points with extreme outliers moved closer, so that float64 still resolves the other distances."""
    # One pass suffices, unless a squared distance has overflowed.
    for _ in range(len(points)):
        distances = np.sqrt(points.squared)
        best = int(np.argmin(distances.sum(axis=1)))
        reach = REACH * float(np.median(distances[best]))
        if reach == 0 or distances[best].max() <= 2 * reach:
            break
        points = _drawn_in(points, best, reach)
    return points


def _drawn_in(points: WeightedPoints, best: int, reach: float) -> WeightedPoints:
    """Return the points, with each one that is farther than `reach` from point number `best` moved to that distance."""
    part = shortening(points.squared[best], reach)
    weights = np.diag(part)
    weights[:, best] += 1 - part
    drawn = points.combined(weights)
    # The distances are measured anew, because the old ones were too large to resolve the near points.
    drawn.squared = WeightedPoints(drawn.vectors).squared
    return drawn


def _weiszfeld(squared: Array) -> Array:
    """Return the (q,) weights whose weighted sum of q points is their geometric median, by Weiszfeld's algorithm.

    `squared` is the (q, q) matrix of squared distances between the points.
    """
    distances = np.sqrt(squared)
    best = int(np.argmin(distances.sum(axis=1)))
    weights: Array = np.eye(len(squared))[best]
    away = distances[best] > 0
    pull = np.divide(1, distances[best], out=np.zeros(len(squared)), where=away)
    # The other points pull at `best` by unit vectors. It is the median if their sum is at most the number of points
    # that coincide with it.
    toward = _normal(pull) if away.any() else weights
    force = float(pull.sum()) * _distance(toward - weights, squared)
    coinciding = np.count_nonzero(~away)
    if force <= coinciding * (1 + TOLERANCE):
        return weights
    weights = weights + (1 - coinciding / force) * (toward - weights)
    for _ in range(STEPS_MAX):
        # ‖Σ wⱼ·xⱼ − xᵢ‖² = (Dw)ᵢ − ½ wᵀDw
        reach = squared @ weights
        lengths = np.sqrt(np.maximum(reach - weights @ reach / 2, np.finfo(np.float64).tiny))
        following = _normal(1 / lengths)
        step = _distance(following - weights, squared)
        weights = following
        if step <= TOLERANCE * float(np.median(lengths)):
            break
    return weights


def _normal(weights: Array) -> Array:
    normal: Array = weights / weights.sum()
    return normal


def _distance(difference: Array, squared: Array) -> float:
    """Return the distance between two weighted means of the points, from the `difference` u of their weights.

    That is ‖Σ uⱼ·xⱼ‖, where u adds up to 0. `squared` is the matrix of squared distances between the points xⱼ.
    """
    return sqrt(max(0.0, -float(difference @ squared @ difference) / 2))


def centred_clipping(points: WeightedPoints, tau: float, steps: int, centre: Tensor | None) -> RuleResult:
    """Move a centre `steps` times by the mean of the points' differences from it, and return it. Each difference is
    first clipped to the length `tau`.

    So f Byzantine points among q move the centre by at most f·tau/q in each step.

    The centre starts at `centre`, the model at the start of the round, of shape (d,). If that is None, it starts at the
    coordinate-wise median of the points.

    Source: Learning from history, arXiv 2012.10333.
    """
    vectors = points.vectors
    at = median(vectors) if centre is None else centre
    for _ in range(steps):
        parts = shortening(points.squared_from(at), tau)
        target = points.mean(parts).vector
        # `lerp` is exact for equal points, and never goes beyond the target.
        at = at.lerp(target, float(parts.mean()))
    return points.each(at)


def self_centred_clipping(points: WeightedPoints, f: int, own: int, tau: float | None = None) -> RuleResult:
    """Return the node's own point, moved by the mean of all q points' differences from it, each clipped to `tau`.

    `own` is the index of the node's own point. The rule is gossip on a complete graph with weights 1/q. So f Byzantine
    points move the result by at most f·tau/q.

    By default, `tau` is the distance to the (q−f)-th nearest point, counting the own one. That is at most the distance
    to the farthest honest point. For f = 1 the authors' code does the same. Their theory averages over the honest
    points instead, which no node can identify.

    Source: ClippedGossip, arXiv 2202.01545.
    """
    q = len(points)
    squared = points.squared_from(points.vectors[own])
    squared[own] = 0
    length = float(np.sqrt(np.sort(squared)[q - f - 1])) if tau is None else tau
    weights = shortening(squared, length) / q
    weights[own] += 1 - weights.sum()
    return points.mean(weights)
