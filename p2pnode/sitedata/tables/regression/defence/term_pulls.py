"""Limits each site's pull on each term to what the other sites' pulls on that term justify.

Honest sites may differ much in one direction. If their shares of ill patients differ, their gradients lie far apart
along the intercept. A rule that measures only lengths would let a liar pull as far on any other term.

A gradient is shortened as a whole. Cutting only the terms that pull too hard moves honest models much farther from the
pooled one.
"""

import numpy as np

from p2pnode.aggregation.reproducible import total
from p2pnode.sitedata.statistics import Numbers
from p2pnode.sitedata.tables.regression import algebra

_LEEWAY = 2.0
"""A site may pull by so many standard errors more than the others. Chance alone then seldom shortens a gradient."""


def shortening(gradients: Numbers, factor: Numbers, contrasts: Numbers, f: int) -> Numbers:
    """Returns a factor for each site, with which it pulls on no term much harder than the (f+1)-th hardest site.

    A pull is the Newton step that a gradient alone would give the term, in the term's standard errors.

    Args:
        gradients: a row for each site, whitened by the Cholesky `factor`.
        contrasts: a column for each term. None is zero.
    """
    whitened = algebra.whiten(factor, contrasts)
    pulls = np.abs(algebra.times(gradients, whitened / np.sqrt(total(np.square(whitened)))))
    limits = np.sort(pulls, axis=0)[-1 - f] + _LEEWAY
    return np.asarray((limits / np.maximum(pulls, limits)).min(axis=1, initial=1.0))
