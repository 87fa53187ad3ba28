"""Fits the pooled rows of each set of all but f members, without any defence. One of these sets is honest.

The members do so only if the defended fit has ended against an effect that the sites show; see `clear_effects`. A
single Newton step from there would not do, because the sites' matrices may be blurred, and the curvature changes.

A site sends a gradient for each set, but only one matrix: that at the end of the defended fit, which it no longer
lowers. The matrix shapes only the path of a fit, and `newton.Secants` corrects it on the way.
"""

import math
from collections.abc import Collection, Mapping
from itertools import combinations

import numpy as np

from p2pnode.aggregation.reproducible import total
from p2pnode.config.data_schema import DataSchema
from p2pnode.config.newton import STUDY_SIZE_MAX, coefficients_of
from p2pnode.protocols.committee import all_but_faulty
from p2pnode.sitedata.statistics import Numbers
from p2pnode.sitedata.tables.regression.model_fit import ModelFit
from p2pnode.sitedata.tables.regression.site_model import SiteModel

_CLOSE = 0.2
"""The length of a step, in standard errors, below which a fit has ended. Only the signs of its terms matter."""

_PATIENCE = 4
"""A member takes part until it has been absent from so many rounds in a row."""


class PooledFits:
    """The fits of all sets. There are none if the sets times the coefficients exceed the limit of a study.

    Attributes:
        shape: that of a site's `statements`.
        state: the bytes of all that changes, which all members hold alike.
    """

    def __init__(self, schema: DataSchema, members: int, f: int) -> None:
        size = coefficients_of(schema)
        is_affordable = math.comb(members, f) * size <= STUDY_SIZE_MAX
        self._sets = [*combinations(range(members), all_but_faulty(members, f))] if is_affordable else []
        self.shape, start = (len(self._sets), size + 1), np.zeros(size, np.float32)
        of_fit = len(ModelFit(schema, start, robust=False).state)
        self.state = np.zeros(len(self._sets) * (of_fit + 1) + members, np.uint8)
        of_fits, self._has_ended, self._patience = np.split(self.state, [len(self._sets) * of_fit, -members])
        self._fits = [ModelFit(schema, start, robust=False, state=state) for state in of_fits.reshape(-1, of_fit)]

    @property
    def have_ended(self) -> bool:
        """Returns whether there are fits, and all of them have ended."""
        return bool(self._fits) and bool(self._has_ended.all())

    @property
    def ends(self) -> list[Numbers]:
        """Returns the coefficients of each fit that has ended."""
        return [fit.search.trial for fit, has_ended in zip(self._fits, self._has_ended, strict=True) if has_ended]

    def begin(self, point: Numbers, members: Collection[int]) -> None:
        """Starts all fits at this point, for the rows of these members."""
        self.forget()
        self._patience[[*members]] = _PATIENCE
        for fit in self._fits:
            fit.start_at(point)

    def forget(self) -> None:
        self.state.fill(0)

    def statements(self, site: SiteModel) -> Numbers:
        """Returns a site's `ModelFit.statement` for each fit, and zeros for those that have ended."""
        found = np.zeros(self.shape)
        with np.errstate(all="ignore"):  # A liar steers the fits that contain it, but must not make a payload invalid.
            for index in np.flatnonzero(self._has_ended == 0):
                found[index] = self._fits[index].statement(site)
        return np.nan_to_num(found)

    def receive(self, point: Numbers, sums: Mapping[int, tuple[Numbers, Numbers]]) -> None:
        """Advances each fit whose members have all sent their `statements` and their matrix.

        If a further member answers, or one no longer takes part, all fits begin anew at the `point`.
        """
        before = self._patience > 0
        self._patience[before] -= 1
        self._patience[[*sums]] = _PATIENCE
        if ((self._patience > 0) != before).any():
            self.begin(point, np.flatnonzero(self._patience).tolist())
            return
        for index in np.flatnonzero(self._has_ended == 0):
            fit, members = self._fits[index], [one for one in self._sets[index] if self._patience[one]]
            if not sums.keys() >= {*members}:
                continue
            if fit.take_gradient(total(np.array([sums[one][0][index] for one in members], np.float64))):
                steps = fit.steps
                fit.take_information(total(np.array([sums[one][1] for one in members])))
                self._has_ended[index] = fit.steps > steps and fit.step_length < _CLOSE
