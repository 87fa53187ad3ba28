"""Adds up the sites' information matrices for the model, although f of them may be false.

A matrix only shapes the steps, and the norm in which the rule compares gradients. It has no say in where the steps end.
Two checks bound what a liar can do with it:

- The matrix must be positive semidefinite. So the sum has at least the honest sites' curvature in every direction, and
  no step is longer than their sums justify.
- The f largest matrices shrink to the size of the next one, together with their sites' gradients. So a liar adds no
  more curvature than an honest site has in all. It can slow the fit in directions with little information, but not
  below the pace of gradient descent.
"""

import math

import numpy as np

from p2pnode.aggregation.reproducible import clipping
from p2pnode.sitedata.statistics import Numbers
from p2pnode.sitedata.tables.regression import algebra

ENTRY_MAX = 1e100
"""The largest magnitude of a number that a site may state. The products of two such numbers are finite."""

_ROUNDING, _ROUNDING_SHARE = 1e-5, 1e-13
"""A matrix may fall short of being semidefinite by this much, and by this share of its diagonal.

Those of all members together stay below the prior and the damping of a step.
"""


def is_bounded(values: Numbers) -> bool:
    return bool((np.abs(values) <= ENTRY_MAX).all())


def site_weights(triangles: Numbers, f: int) -> Numbers:
    """Returns the factor on each of more than 2f sites' sums. It is 0 for an impossible matrix, and 1 for most."""
    if not f:
        return np.ones(len(triangles))
    sizes = np.array([_size(algebra.symmetric(triangle)) for triangle in triangles])
    return np.where(np.isfinite(sizes), clipping(sizes, np.sort(sizes)[-1 - f]), 0)


def _size(matrix: Numbers) -> float:
    """Returns the Frobenius norm of a matrix, or infinity if it is not positive semidefinite."""
    if algebra.cholesky(matrix + np.diag(_ROUNDING + _ROUNDING_SHARE * matrix.diagonal())) is None:
        return math.inf
    return math.sqrt(algebra.dot(matrix.ravel(), matrix.ravel()))
