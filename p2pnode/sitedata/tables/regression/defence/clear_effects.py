"""Keeps the sign of an effect that every honest site shows clearly, unless their pooled rows reverse it.

A limit on pulls cannot do that. If the sites differ both in a column and in their outcomes, honest pulls on that term
are long, and a liar may pull as hard. So each site also states which effects its own rows show. If all but f sites
show one on the same side, they may be all the honest sites, and the model keeps a share of that effect. Liars cannot
enlarge the share, or choose the side, because these sites include an honest one that shows at least as much.

Pooled rows may honestly reverse what each site shows, which is Simpson's paradox. The model follows them if the
reversal remains without any f sites, because then it is also that of the honest sites alone.
"""

import math
from collections.abc import Iterator
from itertools import combinations
from typing import NamedTuple

import numpy as np

from p2pnode.aggregation.reproducible import total
from p2pnode.config.data_schema import DataSchema
from p2pnode.config.newton import coefficients_of, regression_of
from p2pnode.sitedata.statistics import Numbers
from p2pnode.sitedata.tables.regression import algebra, matrices
from p2pnode.sitedata.tables.regression.model_fit import ModelFit, fit_in_one_place
from p2pnode.sitedata.tables.regression.newton import damped_factor
from p2pnode.sitedata.tables.regression.site_model import SiteModel

_CLEAR = 3.0
"""A site shows an effect if its own estimate is more than so many standard errors from 0."""

_KEPT_SHARE = 0.1
"""The model keeps this share of what the sites show. More would also move the models of honest sites that differ."""

_UNDERRATED = 3.0
"""The way to an estimate may be so many times as long as one Newton step, unless the regression is linear.

A liar can shift the intercept to where the honest rows have more curvature than at their own estimate.
"""

_SUBSETS_MAX = 128
"""If there are more ways to leave out f sites, none is tried, and the model keeps the sites' sign."""

_SWEEPS = 20


class Sums(NamedTuple):
    """Each site's gradient and information matrix at the fit's anchor, and the ceiling that these matrices had."""

    gradients: Numbers
    information: Numbers
    ceiling: Numbers


def shown_by(site: SiteModel, schema: DataSchema, contrasts: Numbers) -> Numbers:
    """Returns for each term the end of the site's own interval that is nearer to 0, or 0 if the interval contains that.

    The site fits its own rows alone, with the model's prior. No other member repeats this, so it may use BLAS.
    """
    exact = site.without_blur()
    own = fit_in_one_place(schema, [exact], np.zeros(coefficients_of(schema), np.float32), robust=True)
    variances = np.square(algebra.whiten(own.factor, contrasts)).sum(axis=0) * exact.dispersion(own.point)
    effects = own.point @ contrasts
    return np.asarray(np.sign(effects) * np.maximum(np.abs(effects) - _CLEAR * np.sqrt(variances), 0))


def correction(fit: ModelFit, contrasts: Numbers, shown: Numbers, sums: Sums | None, f: int) -> Numbers:
    """Returns a short move from the fit's point, after which the clear effects have their signs.

    Args:
        shown: what each of more than 2f sites has stated as its `shown_by`.
        sums: None if the round's sums are not those of the anchor.
    """
    ordered = np.sort(shown, axis=0)
    agreed = np.maximum(ordered[f], 0) + np.minimum(ordered[-1 - f], 0)
    signed, floors = (contrasts * np.sign(agreed))[:, agreed != 0], _KEPT_SHARE * np.abs(agreed[agreed != 0])
    effects = algebra.times(signed.T, fit.point)
    if (effects >= floors).all():
        return np.zeros(fit.size)
    if sums is not None and _tell_of_pooled_rows(sums, f):
        rises = np.max([algebra.times(signed.T, step) for step in _steps_without(fit, sums, f)], axis=0)
        stretch = 1.0 if regression_of(fit.schema) == "linear" else _UNDERRATED
        floors = np.minimum(floors, effects + stretch * np.maximum(rises, 0))
    return _raised(fit.point, fit.factor, signed[:, floors > 0], floors[floors > 0]) - fit.point


def _tell_of_pooled_rows(sums: Sums, f: int) -> bool:
    """Returns whether the sums can stand for pooled rows. A site that has lowered its own counts for too few."""
    are_few = math.comb(len(sums.information), f) <= _SUBSETS_MAX
    return are_few and all(matrices.passes(one, 0.99 * sums.ceiling) for one in sums.information)


def _steps_without(fit: ModelFit, sums: Sums, f: int) -> Iterator[Numbers]:
    """Yields the Newton step of each set of all but f sites."""
    sites = len(sums.gradients)
    for others in map(list, combinations(range(sites), sites - f)):
        factor = damped_factor(total(sums.information[others]) + np.diag(fit.prior))
        assert factor is not None, "the prior outweighs the rounding errors of matrices that have passed"
        yield algebra.solve(factor, total(sums.gradients[others]) - fit.prior * fit.search.anchor)


def _raised(point: Numbers, factor: Numbers, signed: Numbers, floors: Numbers) -> Numbers:
    """Returns a point nearby whose products with the columns of `signed` reach their floors.

    Each sweep raises one term after another, and lets the other coefficients follow as the information says.
    """
    point, moves = point.copy(), algebra.solve(factor, signed)
    for _ in range(_SWEEPS):
        for contrast, move, floor in zip(signed.T, moves.T, floors, strict=True):
            point += move * (max(floor - algebra.dot(contrast, point), 0) / algebra.dot(contrast, move))
    # Terms of correlated columns undo each other's moves. But a term's last input belongs to no other term.
    for contrast, floor in zip(signed.T, floors, strict=True):
        own = np.flatnonzero(contrast)[-1]
        point[own] += contrast[own] * max(floor - algebra.dot(contrast, point), 0)
    return point
