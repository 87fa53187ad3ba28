"""Rules that clip or weight the points around a centre: geometric median, Huber mean, centred clipping."""

from math import sqrt

import numpy as np
from torch import Tensor

from p2pnode.aggregation.reproducible import group_huber_weights, huber_weights, narrow_huber_weights
from p2pnode.aggregation.rules.coordinate import median
from p2pnode.aggregation.rules.points import Array, RuleResult, WeightedPoints
from p2pnode.aggregation.rules.pre_aggregation import shortening

STEPS_MAX = 2_000
"""Most steps of Weiszfeld's algorithm. It converges geometrically, except for medians very near a point. Then either
result serves learning equally well."""

TOLERANCE = 1e-12
"""Weiszfeld's algorithm stops at a step shorter than this times the median distance of the points."""

REACH = 1e8
"""Points farther than this times the median distance from the best point are moved to that distance. Their squared
distances would hide the others in float64. This moves the geometric median by at most 1e-8 of the median distance."""


def geometric_median(points: WeightedPoints) -> RuleResult:
    """The point with the least sum of distances to the points; if a whole line has it, the first of them on it.

    Weiszfeld's algorithm on the weights, started at the point of least sum. If that point is not the median, the first
    step leaves it. The sum then only falls, so no other point is met, where the weights would be infinite.

    Source: Weiszfeld; the first step, Vardi and Zhang, The multivariate L1-median, PNAS 97, 2000; in learning RFA,
        arXiv 1912.13445.
    """
    points = _within_reach(points)
    return points.mean(_weiszfeld(points.squared))


def huber_mean(points: WeightedPoints, f: int) -> RuleResult:
    """The mean on which the f farthest points pull only as hard as the next one; see `huber_weights`."""
    points = _within_reach(points) if f else points
    return points.mean(huber_weights(points.squared / -2, f, np.ones(len(points))))


def group_huber_mean(points: WeightedPoints, f: int) -> RuleResult:
    """The Huber mean on which points that pull the same way share one limit; see `group_huber_weights`."""
    points = _within_reach(points) if f else points
    return points.mean(group_huber_weights(points.squared / -2, f, np.ones(len(points))))


def narrow_huber_mean(points: WeightedPoints, f: int) -> RuleResult:
    """The group Huber mean with a smaller radius; see `narrow_huber_weights`."""
    points = _within_reach(points) if f else points
    return points.mean(narrow_huber_weights(points.squared / -2, f, np.ones(len(points))))


def _within_reach(points: WeightedPoints) -> WeightedPoints:
    for _ in range(len(points)):  # once, unless a square overflowed
        distances = np.sqrt(points.squared)
        best = int(np.argmin(distances.sum(axis=1)))
        reach = REACH * float(np.median(distances[best]))
        if reach == 0 or distances[best].max() <= 2 * reach:
            break
        points = _drawn_in(points, best, reach)
    return points


def _drawn_in(points: WeightedPoints, best: int, reach: float) -> WeightedPoints:
    """The points, with those farther than `reach` from point `best` moved to that distance."""
    part = shortening(points.squared[best], reach)
    weights = np.diag(part)
    weights[:, best] += 1 - part
    drawn = points.combined(weights)
    drawn.squared = WeightedPoints(drawn.vectors).squared  # measured, since the old distances hide the near points
    return drawn


def _weiszfeld(squared: Array) -> Array:
    """(q,), the weights of the points in their geometric median, from (q, q) squared distances."""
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
    """‖Σ uⱼ·xⱼ‖ for weights u of sum 0."""
    return sqrt(max(0.0, -float(difference @ squared @ difference) / 2))


def centred_clipping(points: WeightedPoints, tau: float, steps: int, centre: Tensor | None) -> RuleResult:
    """Move a centre, in each step, by the mean difference of the points from it, each clipped to length τ.

    So f Byzantine vectors move it by at most f·τ/q per step.

    The centre, (d,), starts at the model at the start of the round; without one, at the coordinate-wise median.

    Source: Learning from history, arXiv 2012.10333.
    """
    vectors = points.vectors
    at = median(vectors) if centre is None else centre
    for _ in range(steps):
        parts = shortening(points.squared_from(at), tau)
        target = points.mean(parts).vector
        # Exact for equal points, and never beyond the target.
        at = at.lerp(target, float(parts.mean()))
    return points.each(at)


def self_centred_clipping(points: WeightedPoints, f: int, own: int, tau: float | None = None) -> RuleResult:
    """The own point, moved by the mean difference of all q points from it, each clipped to length τ.

    This is gossip on a complete graph with weights 1/q. So f Byzantine vectors move it by at most f·τ/q.

    By default τ is the distance of the (q−f)-th nearest point, the own one included: at most that of the farthest
    honest point. For f = 1 this is the authors' code. Their theory averages over honest points, which no node can
    identify.

    Source: ClippedGossip, arXiv 2202.01545.
    """
    q = len(points)
    squared = points.squared_from(points.vectors[own])
    squared[own] = 0
    length = float(np.sqrt(np.sort(squared)[q - f - 1])) if tau is None else tau
    weights = shortening(squared, length) / q
    weights[own] += 1 - weights.sum()
    return points.mean(weights)
