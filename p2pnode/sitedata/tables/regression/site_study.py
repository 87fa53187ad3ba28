"""Computes a site's sums for the study's estimates, from the rows that `sendable` allows."""

import numpy as np
from numpy.typing import NDArray

from p2pnode.config.data_schema import MAGNITUDE_MAX, DataSchema
from p2pnode.sitedata.cohort import summarize
from p2pnode.sitedata.evaluation.near_ties import merge_near_ties
from p2pnode.sitedata.fit_record import StudySite
from p2pnode.sitedata.statistics import Numbers
from p2pnode.sitedata.tables.outcomes import exposures
from p2pnode.sitedata.tables.regression import algebra
from p2pnode.sitedata.tables.regression.likelihoods import (
    Classes,
    Counts,
    EventTimes,
    Fitted,
    Measurements,
    Outcome,
    given_intercepts,
)
from p2pnode.sitedata.tables.regression.newton import Record, Search
from p2pnode.sitedata.tables.regression.sendable import Sendable
from p2pnode.sitedata.tables.regression.study import Study
from p2pnode.sitedata.tables.regression.terms import study_terms
from p2pnode.sitedata.tables.rows import target_of

_ROUNDING = 1e-15
"""Differences below this share of a value are errors of rounding."""


class SiteStudy:
    """One site's part in the study. The site fits its own intercepts to each point, and never sends them.

    Args:
        rows: all loaded rows that have a target.
        patients: a number for each row that the rows of one patient share, or None if the schema has no group.
        sendable: which of them may count.
        is_in_doubt: whether the owner has yet to answer a doubt about them. Then none counts.

    Attributes:
        description: the figures of the rows that count, as the site states them.
    """

    def __init__(
        self, schema: DataSchema, rows: Numbers, patients: Numbers | None, sendable: Sendable, is_in_doubt: bool = False
    ) -> None:
        kept = sendable.study & (not is_in_doubt)
        rows = rows if kept.all() else rows[kept]
        self._x, self._outcome = _inputs(schema, rows), _outcome(schema, rows)
        self._patients = np.unique(np.arange(len(rows)) if patients is None else patients[kept], return_inverse=True)[1]
        self._usual = [_usual_spread(cells) for cells in rows.T]
        self.description = StudySite(
            cohort=summarize(schema, rows, rows[:0], len(rows)),
            patients=int(self._patients.max(initial=-1)) + 1,
            withheld=int((sendable.complete & ~sendable.study).sum()),
            incomplete=int((~sendable.complete).sum()),
            in_doubt=int(sendable.study.sum()) * is_in_doubt,
        )

    def answer(self, study: Study, member: int, out: NDArray[np.uint8]) -> None:
        """Writes this site's statement for the study's next round into `out`. The site is this member."""
        statement = np.zeros((), study.statements.dtype)
        study.statements.describe(statement["site"], self.description, self._usual)
        for index, fit in study.questions(member).items() if len(self._x) else ():
            self._write_sums(fit.search, statement["fits"][index, ...], with_outer=fit.awaits_outer)
        out[:] = statement.reshape(1).view(np.uint8)

    def _write_sums(self, search: Search, sums: Record, *, with_outer: bool) -> None:
        x, fitted = self._x, self._at(search.trial)
        information = fitted.information(x)
        projection = given_intercepts(information, x.shape[1])
        sums["change"] = fitted.log_likelihood - self._at(search.anchor).log_likelihood
        sums["gradient"] = projection @ fitted.gradient(x)
        sums["information"] = algebra.triangle(projection @ information @ projection.T)
        if with_outer:
            scores = fitted.scores(x, self._patients) @ projection.T
            sums["outer"] = algebra.triangle(scores.T @ scores)
        if isinstance(self._outcome, Measurements):
            sums["spread"] = np.square(fitted.residuals).sum(), 0
        elif isinstance(self._outcome, Counts):
            excess = np.square(fitted.residuals).sum() - self._outcome.counts.sum()
            sums["spread"] = excess, np.square(fitted.weights(0, 0)).sum()

    def _at(self, point: Numbers) -> Fitted:
        return self._outcome.with_intercepts(self._x[:, :-1] @ point.reshape(self._outcome.outputs, -1).T)


def _usual_spread(cells: Numbers) -> float:
    """Returns the power of ten below the range that a column's values would have if all were as close as many are.

    Each value counts once, so codes such as 99999999 change little, however many rows have them. A constant has 0.
    """
    values = np.unique(cells[~np.isnan(cells)])
    gaps = np.diff(values)
    if not len(gaps := gaps[gaps > _ROUNDING * np.abs(values[1:])]):
        return 0.0
    return min(float(10 ** np.floor(np.log10(len(gaps) * np.quantile(gaps, 0.25, method="lower")))), MAGNITUDE_MAX)


def _inputs(schema: DataSchema, rows: Numbers) -> Numbers:
    """Returns the terms' distances from the site's means, which its intercept takes up, and a last column of ones."""
    terms = study_terms(schema)
    x = np.zeros((len(rows), len(terms) + 1))
    x[:, -1] = 1
    for at, term in enumerate(terms):
        if _usual_spread(values := term.values(rows)):
            x[:, at] = values - values.mean()
    return x


def _outcome(schema: DataSchema, rows: Numbers) -> Outcome:
    target = rows[:, -1].copy()
    if classes := target_of(schema).classes:
        return Classes(target.astype(np.intp), len(classes))
    if schema.loss == "cox":
        return EventTimes(merge_near_ties(rows[:, -2]), target > 0)
    if schema.loss == "poisson":
        return Counts(target, np.log(exposures(rows, schema)))
    return Measurements(target - target.mean() if len(target) else target)
