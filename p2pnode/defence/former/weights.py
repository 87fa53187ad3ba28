"""The weights of further robust means. Their arguments are those of `huber_weights`."""

import numpy as np

from p2pnode.aggregation.reproducible import Array, distances_from
from p2pnode.defence.stages.huber import grouped_weights, huber_weights, reweighted

MEDIAN_STEPS = 50
"""The number of iterations of Weiszfeld's algorithm for the geometric median, which starts from the Huber mean."""

_SMOOTHING = 1e-6
"""The smallest distance that Weiszfeld's algorithm divides by, as a share of the (f+1)-th largest distance from the
Huber mean.
"""


def group_huber_weights(products: Array, f: int, prior: Array) -> Array:
    """Returns the `grouped_weights` whose radius is the 2f-th largest distance, which colluders can widen."""
    return grouped_weights(products, f, prior, 2 * f)


def narrow_huber_weights(products: Array, f: int, prior: Array) -> Array:
    """Returns the `grouped_weights` whose radius is the (2f+1)-th largest distance, which colluders can shrink."""
    return grouped_weights(products, f, prior, 2 * f + 1)


def median_weights(products: Array, f: int, prior: Array) -> Array:
    """Returns the weights with which the points add up to their geometric median, given their inner products.

    It uses the smoothed Weiszfeld algorithm of RFA (arXiv 1912.13445).
    """
    weights = huber_weights(products, f, prior)
    least = _SMOOTHING * np.sort(distances_from(products, weights))[-1 - f]
    for _ in range(MEDIAN_STEPS if least else 0):
        weights = reweighted(prior, distances_from(products, weights), least)
    return weights
