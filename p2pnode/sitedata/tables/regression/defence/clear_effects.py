"""Keeps the sign of an effect that every honest site shows clearly, unless their pooled rows reverse it.

A limit on pulls cannot do that. If the sites differ both in a column and in their outcomes, honest pulls on that term
are long, and a liar may pull as hard. So each site also states which effects its own rows show. If all but f sites
show one on the same side, they may be all the honest sites, and the model keeps a share of that effect. Liars cannot
enlarge the share, or choose the side, because these sites include an honest one that shows at least as much.

Pooled rows may honestly reverse what each site shows, which is Simpson's paradox. The model follows them if the
reversal remains without any f sites, because then it is also that of the honest sites alone; see `pooled_fits`.
Otherwise no member can tell the sites that cause the reversal from liars.
"""

import numpy as np

from p2pnode.config.data_schema import DataSchema
from p2pnode.config.newton import coefficients_of
from p2pnode.protocols.committee import honest_majority_quorum
from p2pnode.sitedata.statistics import Numbers
from p2pnode.sitedata.tables.regression import algebra
from p2pnode.sitedata.tables.regression.defence.pooled_fits import PooledFits
from p2pnode.sitedata.tables.regression.model_fit import ModelFit, fit_in_one_place
from p2pnode.sitedata.tables.regression.site_model import SiteModel

_CLEAR = 3.0
"""A site shows an effect if its own estimate is more than so many standard errors from 0."""

_KEPT_SHARE = 0.1
"""The model keeps this share of what the sites show. More would also move the models of honest sites that differ."""

_SWEEPS = 20


def shown_by(site: SiteModel, schema: DataSchema, contrasts: Numbers) -> Numbers:
    """Returns for each term the end of the site's own interval that is nearer to 0, or 0 if the interval contains that.

    The site fits its own rows alone, with the model's prior. No other member repeats this, so it may use BLAS.
    """
    exact = site.without_blur()
    own = fit_in_one_place(schema, [exact], np.zeros(coefficients_of(schema), np.float32), robust=True)
    variances = np.square(algebra.whiten(own.factor, contrasts)).sum(axis=0) * exact.dispersion(own.point)
    effects = own.point @ contrasts
    return np.asarray(np.sign(effects) * np.maximum(np.abs(effects) - _CLEAR * np.sqrt(variances), 0))


def keep_signs(fit: ModelFit, contrasts: Numbers, shown: Numbers, pooled: PooledFits, f: int) -> bool:
    """Sets the fit's `correction` and `held`. Returns whether further rounds of the pooled fits could change them.

    Args:
        shown: what each site has stated as its `shown_by`. Fewer than 2f+1 sites agree on nothing.
    """
    ordered = np.sort(shown if len(shown) >= honest_majority_quorum(f) else np.zeros((f + 1, shown.shape[1])), axis=0)
    agreed = np.maximum(ordered[f], 0) + np.minimum(ordered[-1 - f], 0)
    signed, floors = (contrasts * np.sign(agreed))[:, agreed != 0], _KEPT_SHARE * np.abs(agreed[agreed != 0])
    effects, *ends = (algebra.times(signed.T, point) for point in (fit.point, *pooled.ends))
    largest = np.max([effects, *ends], axis=0)
    if pooled.have_ended:
        signed, effects, floors = signed[:, largest > 0], effects[largest > 0], np.minimum(floors, largest)[largest > 0]
    fit.correction[:], fit.held[:] = 0, 0
    if (is_short := effects < floors).any():
        fit.correction[:] = _raised(fit.point, fit.factor, signed, floors) - fit.point
        fit.held[[_own_input(contrast) for contrast in signed.T[is_short]]] = 1
    return not pooled.have_ended and bool((largest < floors).any())


def _raised(point: Numbers, factor: Numbers, signed: Numbers, floors: Numbers) -> Numbers:
    """Returns a point nearby whose products with the columns of `signed` reach their floors.

    Each sweep raises one term after another, and lets the other coefficients follow as the information says.
    """
    point, moves = point.copy(), algebra.solve(factor, signed)
    for _ in range(_SWEEPS):
        for contrast, move, floor in zip(signed.T, moves.T, floors, strict=True):
            point += move * (max(floor - algebra.dot(contrast, point), 0) / algebra.dot(contrast, move))
    # Terms of correlated columns undo each other's moves, so the rest is made up where no other term notices it.
    for contrast, floor in zip(signed.T, floors, strict=True):
        own = _own_input(contrast)
        point[own] += contrast[own] * max(floor - algebra.dot(contrast, point), 0)
    return point


def _own_input(contrast: Numbers) -> int:
    """Returns the coefficient that belongs to no other term. A category's other one is that of its reference."""
    return int(np.flatnonzero(contrast)[-1])
