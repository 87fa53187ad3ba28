"""Computes sums and distances from the inner products of points, with the same bits on every machine.

IEEE 754 fixes the result of each sum, product, quotient and square root. It does not fix the order in which `sum` or a
matrix product adds, so this module uses neither.
"""

from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

Array = NDArray[np.float64]


class PlainPreAggregation(NamedTuple):
    """A step that changes the updates before the aggregation rule sees them, described by plain values.

    Args:
        name: the name of the step: "arc", "nnm" or "clip".
        radius: the norm to which "clip" shortens each longer update. The other steps have none.
    """

    name: str
    radius: float | None = None


class PlainRule(NamedTuple):
    """The description of an aggregation rule by plain values: its name, and the steps that run before it.

    The trusted core takes rules in this form, so that it needs neither the registry of rules nor plug-ins.

    Args:
        name: the name of the rule without its pre-aggregations, such as "trimmed-mean".
        before: the pre-aggregations, in the order in which they run.
    """

    name: str
    before: tuple[PlainPreAggregation, ...] = ()


def total(values: Array) -> Array:
    """Returns the sum over the first axis, added strictly from first to last, so that every machine gets the same
    bits.
    """
    summed: Array = np.add.accumulate(values)[-1]
    return summed


def product(left: Array, right: Array) -> Array:
    """Returns the matrix product of the shapes (m, k) and (k, q), added in a fixed order, so that every machine gets
    the same bits.
    """
    return total(left.T[:, :, None] * right[:, None, :])


def squared_distances(products: Array) -> Array:
    """Returns the (q, q) matrix of squared Euclidean distances between q points, from the matrix of their inner
    products.
    """
    norms = products.diagonal()
    squared: Array = np.maximum((norms[:, None] + norms) - (products + products.T), 0)
    return squared


def distances_from(products: Array, weights: Array) -> Array:
    """Returns each point's Euclidean distance from the weighted sum of all points, given their inner products.

    With the inner products G and the weights w, it uses ‖Σ wⱼ·xⱼ − xᵢ‖² = Gᵢᵢ − 2(Gw)ᵢ + wᵀGw. In this formula, a far
    point of small weight adds only small terms. In a formula on squared distances it would add huge terms that cancel,
    and their rounding would let an attacker choose the honest points' distances.
    """
    along = total(products * weights[:, None])
    distances: Array = np.sqrt(np.maximum(products.diagonal() - (along + along) + total(weights * along), 0.0))
    return distances


def clipping(lengths: Array, radius: float) -> Array:
    """Returns for each length the factor that shortens it to `radius`, or 1 if it is not longer than that."""
    if 0 < radius < np.inf:  # This takes half the time.
        return radius / np.fmax(lengths, radius)
    return np.divide(radius, lengths, out=np.ones(lengths.shape), where=lengths > radius)
