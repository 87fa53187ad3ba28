"""Bounds what f false information matrices can do to the model's fit, if the members see each site's matrix.

A matrix shapes the steps, and the norm in which the rule compares gradients. It must pass two checks:

- It is positive semidefinite. So the sum has at least the honest sites' curvature in every direction, and no step is
  longer than their sums justify.
- It is below a ceiling, which is a share of the last sum. So in no direction do liars gain much more than twice the
  honest sites' curvature, and a step goes about a third of its way at least, however the columns are correlated.

An honest site lowers its own matrix to the ceiling, and its gradient alike. The ceiling starts near 0, so it more than
doubles in each round until it is above the honest matrices. It stays in force in a direction that only one site knows,
where that site cannot be told from a liar. Such a site's information there is 12 at most, if f is 1.

Curvature in one direction would still make the rule underrate a liar's distance there. So the rule's norm is that of
the `robust_sum`, which a liar shapes only as much as the honest sites differ. That needs 2f+1 matrices that are not
near 0. With fewer, the norm is that of the plain sum.
"""

from statistics import median_high

import numpy as np

from p2pnode.aggregation.huber import median_weights
from p2pnode.aggregation.reproducible import total
from p2pnode.protocols.committee import honest_majority_quorum
from p2pnode.sitedata.statistics import Numbers
from p2pnode.sitedata.tables.regression import algebra

ENTRY_MAX = 1e100
"""The largest magnitude of a number that a site may state. The products of two such numbers are finite."""

_SHARE = 2 / 3
"""The share of the last sum that f sites may state together."""

_GRANTED = 4.0
"""The information that any site may state in every direction besides.

With less, the prior would shrink an effect that only one site knows by several percent. With more, a liar would gain on
the terms of which the honest sites know little.
"""

_ROUNDING, _ROUNDING_SHARE = 1e-5, 1e-13
"""A matrix may fall short of being semidefinite by this much, and by this share of its diagonal.

Those of all members together stay below the prior and the damping of a step.
"""

_SIZE_MIN = 1e-3
"""A matrix below this share of the median size has no say in the rule's norm: its shape may be all rounding errors."""

_LEEWAY = 1.001
"""A matrix may exceed the ceiling by this factor, which covers the rounding errors of `lowered`."""


def is_bounded(values: Numbers) -> bool:
    return bool((np.abs(values) <= ENTRY_MAX).all())


def ceiling(last_sum: Numbers, f: int) -> Numbers:
    """Returns the largest matrix that a site may state, in the order of positive semidefinite matrices. f is not 0."""
    return _SHARE / f * last_sum + _GRANTED * np.eye(len(last_sum))


def passes(matrix: Numbers, most: Numbers) -> bool:
    """Returns whether a stated matrix lies between 0 and the ceiling `most`. All members get the same answer."""
    raised = matrix + np.diag(_ROUNDING + _ROUNDING_SHARE * matrix.diagonal())
    return algebra.cholesky(_LEEWAY * most - matrix) is not None and algebra.cholesky(raised) is not None


def lowered(gradient: Numbers, information: Numbers, most: Numbers) -> tuple[Numbers, Numbers]:
    """Returns a site's own sums, shrunk in each direction in which its matrix exceeds the ceiling `most`.

    The Newton step of this site alone stays the same. No other member repeats this, so it may use LAPACK.
    """
    root = np.linalg.cholesky(most)
    inverse = np.linalg.inv(root)
    excess, vectors = np.linalg.eigh(inverse @ information @ inverse.T)
    axes = root @ vectors
    return axes @ (vectors.T @ inverse @ gradient / excess.clip(1)), axes * excess.clip(0, 1) @ axes.T


def shape_of(matrix: Numbers, factor: Numbers) -> tuple[Numbers, float]:
    """Whitens a matrix by a Cholesky factor. Returns the result less its mean eigenvalue, and that mean.

    The first part is small for the matrix of any site whose rows resemble those behind the factor.
    """
    whitened = algebra.whiten(factor, algebra.whiten(factor, matrix).T)
    mean = float(total(whitened.diagonal())) / len(matrix)
    return whitened - mean * np.eye(len(matrix)), mean


def robust_sum(stated: Numbers, factor: Numbers, f: int) -> Numbers:
    """Returns a sum of the matrices that have passed, with the weights of the geometric median of their shapes.

    A matrix below the median size is first raised to it. Otherwise one near 0 would lie amid the others, and win.
    """
    shapes, sizes = (np.array(each) for each in zip(*(shape_of(matrix, factor) for matrix in stated), strict=True))
    usual = max(median_high(sizes.tolist()), 0.0)
    counts = sizes > _SIZE_MIN * usual
    if counts.sum() < honest_majority_quorum(f):
        return total(stated)
    raised = np.maximum(usual / sizes[counts], 1)[:, None, None]
    points = (shapes[counts] * raised).reshape(len(raised), -1)
    products = np.array([[algebra.dot(one, other) for other in points] for one in points])
    weights = len(stated) * median_weights(products, f, np.ones(len(points)))
    return total(stated[counts] * raised * weights[:, None, None])
