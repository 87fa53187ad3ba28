"""Derives what one fit of a study needs to know about its rows from its own sites' descriptions of them."""

from functools import cached_property

import numpy as np
from numpy.typing import NDArray

from p2pnode.aggregation.reproducible import total
from p2pnode.config.data_schema import MAGNITUDE_MAX
from p2pnode.sitedata.statistics import Numbers
from p2pnode.sitedata.tables.regression.newton import Record

_SCALE_MIN = 1e-7
"""A target's scale is at least this share of its mean, which sets the size of its rounding errors."""

_OUTLYING = 1e4
"""A column has outliers if its spread at some site is so many times its usual spread at some site.

From about 3e5 on, rounding or the test of convergence hides what the usual rows say. The column then looks collinear
or separating, and the other terms are no longer adjusted for it.
"""


class FitRows:
    """The rows of one fit. Each array has an entry for each of the schema's `row_columns`.

    Args:
        sites: each member's record `site` of `Statements`, with zeros for a member that the fit lacks.
    """

    def __init__(self, sites: Record) -> None:
        self.sites = sites
        self.rows, self.patients = (int(sites[name].sum(dtype=np.int64)) for name in ("rows", "patients"))
        self.members: NDArray[np.bool_] = sites["rows"] > 0

    @cached_property
    def scales(self) -> Numbers:
        """Returns the spreads within the sites. They say which steps are long, and which information is negligible."""
        squares = self._mean(np.square(self._deviations))
        squares[-1] += self._mean(np.square(_SCALE_MIN * self.sites["mean"]))[-1]
        return np.where(squares > 0, np.maximum(np.sqrt(squares), 1 / MAGNITUDE_MAX), 1.0)

    @property
    def has_outliers(self) -> NDArray[np.bool_]:
        usual = self.sites["usual"]
        return np.asarray(self._deviations.max(0) / _OUTLYING > np.where(usual > 0, usual, np.inf).min(0))

    @property
    def _deviations(self) -> Numbers:
        """Returns each site's deviations, without the rounding errors of a constant."""
        return np.where(self.sites["usual"] > 0, self.sites["deviation"], 0.0)

    def _mean(self, figures: Numbers) -> Numbers:
        """Returns the mean of the sites' figures, each of which counts by its site's cells with a value."""
        cells = (self.sites["rows"][:, None] - self.sites["empty"]).astype(np.float64)
        return total(cells * figures) / np.maximum(1, total(cells))
