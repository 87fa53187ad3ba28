"""Weights of robust means, with the same bits on every machine.

IEEE 754 fixes the result of each sum, product, quotient and square root. It does not fix the order in which `sum` or a
matrix product adds, so this module uses neither. Loops have a fixed number of steps.
"""

import numpy as np
from numpy.typing import NDArray

Array = NDArray[np.float64]

HUBER_STEPS = 12
"""Steps of reweighting for the Huber mean. Each leaves about f/(q−f) of the remaining error."""

MEDIAN_STEPS = 50
"""Steps of Weiszfeld's algorithm, from the Huber mean."""

_SMOOTHING = 1e-6
"""Weiszfeld's algorithm counts no distance as less than this share of the usual one."""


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
    weights: Array = np.eye(len(prior))[np.argmin(np.sort(squared_distances(products))[:, -1 - f])]
    for _ in range(HUBER_STEPS):
        distances = distances_from(products, weights)
        weights = _reweighted(prior, distances, np.sort(distances)[-1 - f])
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
