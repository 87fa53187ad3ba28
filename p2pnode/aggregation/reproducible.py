"""Weights of robust means, with the same bits on every machine.

IEEE 754 fixes the result of each sum, product, quotient and square root. It does not fix the order in which `sum` or a
matrix product adds, so this module uses neither. Loops have a fixed number of steps.
"""

from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

Array = NDArray[np.float64]

HUBER_STEPS = 12
"""Steps of reweighting for the Huber mean. Each leaves about f/(q−f) of the remaining error."""

MEDIAN_STEPS = 50
"""Steps of Weiszfeld's algorithm, from the Huber mean."""

_SMOOTHING = 1e-6
"""Weiszfeld's algorithm counts no distance as less than this share of the usual one."""


class PlainPreAggregation(NamedTuple):
    """A step before a rule: its name, such as "nnm", and the radius at which "clip" cuts an update's length."""

    name: str
    radius: float | None = None


class PlainRule(NamedTuple):
    """An aggregation rule as plain values, so that the trusted core needs neither the registry nor plug-ins.

    Args:
        name: the name of the rule without its pre-aggregations, such as "trimmed-mean".
        before: the pre-aggregations, in the order in which they run.
    """

    name: str
    before: tuple[PlainPreAggregation, ...] = ()


def total(values: Array) -> Array:
    """The sum over the first axis, added from first to last."""
    summed: Array = np.add.accumulate(values)[-1]
    return summed


def product(left: Array, right: Array) -> Array:
    """left @ right, for (m, k) and (k, q)."""
    return total(left.T[:, :, None] * right[:, None, :])


def squared_distances(products: Array) -> Array:
    """(q, q), between points with these inner products."""
    norms = products.diagonal()
    squared: Array = np.maximum((norms[:, None] + norms) - (products + products.T), 0)
    return squared


def huber_weights(products: Array, f: int, prior: Array) -> Array:
    """The weights of a mean on which the f farthest points pull only as hard as the next one.

    This is Huber's estimator of location (Annals of Mathematical Statistics 35, 1964), or the fixed point of centred
    clipping (arXiv 2012.10333). Its radius is the (f+1)-th largest distance, so it lies between those of two honest
    points. All but f points count in full, and with f = 0 it is the mean.

    It starts at the point with the smallest radius. That is within three times the honest points' radius of their
    centre, however far the others are.

    Args:
        products: (q, q), the inner products of q > 2f points; or −½ times their squared distances, if none is far.
        prior: (q,) > 0, the weights in a plain mean.
    """
    if not f:
        return prior / total(prior)
    weights = _most_central(products, f)
    for _ in range(HUBER_STEPS):
        distances = distances_from(products, weights)
        weights = _reweighted(prior, distances, np.sort(distances)[-1 - f])
    return weights


def group_huber_weights(products: Array, f: int, prior: Array) -> Array:
    """The weights of a Huber mean on which points that pull the same way share one limit.

    In the Huber mean, f equal false points pull f times as hard as the farthest honest one. But h honest updates from
    different data are nearly orthogonal, and add up to √h lengths or less. So two attackers can cancel ten sites.
    Two changes prevent that:

    - The radius is the 2f-th largest distance, so f far points cannot raise it to that of the farthest honest one. It
      is at least the (f+1)-th smallest, and so still lies between those of two honest points.
    - A point's group pull is its own, plus that of the f−1 others that pull most in its direction. The f largest group
      pulls are cut to the next one. Among orthogonal points, f equal ones then pull like one, and any f like √f.

    Similar honest points count as a group, too. But this cut lowers only f weights, and more than f points are honest.
    No bound on the error is proven. For f ≤ 1 these are `huber_weights`, whose arguments it takes.
    """
    return _grouped(products, f, prior, 2 * f)


def narrow_huber_weights(products: Array, f: int, prior: Array) -> Array:
    """As `group_huber_weights`, but the radius is the (2f+1)-th largest distance.

    False points choose their own distances, and can steer the cut of groups onto f honest points, which then lie far
    from the mean. With the 2f-th largest distance, the radius is that of one of these 2f points. So the false ones
    pull harder the farther they have drawn the mean, and training can diverge. One place further in, they cannot choose
    all the distances from the radius up. No bound on the error is proven.
    """
    return _grouped(products, f, prior, 2 * f + 1)


def _grouped(products: Array, f: int, prior: Array, rank: int) -> Array:
    """The radius is the distance of this rank from the largest, but at least the (f+1)-th smallest."""
    if f <= 1:
        return huber_weights(products, f, prior)
    weights = _most_central(products, f)
    for _ in range(HUBER_STEPS):
        distances = distances_from(products, weights)
        factors = clipping(distances, np.sort(distances)[max(f, len(prior) - rank)])
        pulls = factors * distances
        support = np.sort(_alignment(products, weights, distances) * pulls)[:, 1 - f :]
        groups = pulls + total(support.T)
        weights = _reweighted(prior * factors, groups, np.sort(groups)[-1 - f])
    return weights


def median_weights(products: Array, f: int, prior: Array) -> Array:
    """The weights of the geometric median, by the smoothed Weiszfeld algorithm of RFA (arXiv 1912.13445)."""
    weights = huber_weights(products, f, prior)
    least = _SMOOTHING * np.sort(distances_from(products, weights))[-1 - f]
    for _ in range(MEDIAN_STEPS if least else 0):
        weights = _reweighted(prior, distances_from(products, weights), least)
    return weights


def clipping(lengths: Array, radius: float) -> Array:
    """The factors that shorten these lengths to at most the radius."""
    return np.divide(radius, lengths, out=np.ones_like(lengths), where=lengths > radius)


def _most_central(products: Array, f: int) -> Array:
    """The weights of the point that has all but f points within the smallest radius."""
    weights: Array = np.eye(len(products))[np.argmin(np.sort(squared_distances(products))[:, -1 - f])]
    return weights


def _alignment(products: Array, weights: Array, distances: Array) -> Array:
    """(q, q), the positive cosines between different points as seen from a weighted sum; else 0."""
    along = total(products * weights[:, None])
    centred = products - (along[:, None] + along) + total(weights * along)
    lengths = distances[:, None] * distances
    np.fill_diagonal(lengths, 0)
    cosines: Array = np.divide(np.clip(centred, 0, lengths), lengths, out=np.zeros_like(lengths), where=lengths > 0)
    return cosines


def _reweighted(prior: Array, distances: Array, radius: float) -> Array:
    weights = prior * clipping(distances, radius)
    return weights / total(weights)


def distances_from(products: Array, weights: Array) -> Array:
    """Of each point from a weighted sum: ‖Σ wⱼ·xⱼ − xᵢ‖² = Gᵢᵢ − 2(Gw)ᵢ + wᵀGw.

    A far point of small weight adds only small terms. In a formula on squared distances it adds huge ones that cancel,
    and their rounding would let an attacker choose the honest points' distances.
    """
    along = total(products * weights[:, None])
    distances: Array = np.sqrt(np.maximum(products.diagonal() - 2 * along + total(weights * along), 0))
    return distances
