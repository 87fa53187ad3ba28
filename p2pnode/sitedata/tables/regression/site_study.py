"""Computes a site's sums for the study's estimates, from all its rows that small cells allow."""

import numpy as np
from numpy.typing import NDArray

from p2pnode.config.data_schema import MAGNITUDE_MAX, DataSchema
from p2pnode.config.newton import ROWS_PER_TERM, model_shape
from p2pnode.sitedata.cohort import summarize
from p2pnode.sitedata.evaluation.near_ties import merge_near_ties
from p2pnode.sitedata.fit_record import StudySite
from p2pnode.sitedata.statistics import Numbers
from p2pnode.sitedata.tables.outcomes import exposures
from p2pnode.sitedata.tables.regression import algebra, small_cells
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
from p2pnode.sitedata.tables.regression.small_cells import Mask, Patients
from p2pnode.sitedata.tables.regression.study import Study
from p2pnode.sitedata.tables.regression.terms import study_terms
from p2pnode.sitedata.tables.rows import target_of
from p2pnode.sitedata.wording import counted, listed

_ROUNDING = 1e-15
"""Differences below this share of a value are errors of rounding."""


class SiteStudy:
    """One site's part in the study. The site fits its own intercepts to each point, and never sends them.

    Args:
        rows: all loaded rows that have a target.
        patients: a number for each row that the rows of one patient share, or None if the schema has no group.
        least: the fewest patients in a cell.

    Attributes:
        description: the figures of the rows that count, as the site states them.
        note: tells the owner why rows are withheld. It is None if none is.
    """

    def __init__(self, schema: DataSchema, rows: Numbers, patients: Numbers | None, least: int) -> None:
        kept, cause = sendable_rows(schema, rows, patients, least)
        withheld, rows = int((~kept).sum()), rows if kept.all() else rows[kept]
        self._x, self._outcome = _inputs(schema, rows), _outcome(schema, rows)
        self._filled = [
            (at, term.place, empty)
            for at, term in enumerate(study_terms(schema))
            if term.column.indicator and (empty := np.isnan(term.values(rows))).any() and not empty.all()
        ]
        self._patients = np.unique(np.arange(len(rows)) if patients is None else patients[kept], return_inverse=True)[1]
        self._usual = [_usual_spread(cells) for cells in rows.T]
        cohort = summarize(schema, rows, rows[:0], len(rows))
        self.description = StudySite(cohort=cohort, withheld=withheld, patients=int(self._patients.max(initial=-1)) + 1)
        self.note = f"the estimates lack {counted(withheld, 'row')} of this site, as {cause}" if withheld else None

    def answer(self, study: Study, member: int, out: NDArray[np.uint8]) -> None:
        """Writes this site's statement for the study's next round into `out`. The site is this member."""
        statement = np.zeros((), study.statements.dtype)
        study.statements.describe(statement["site"], self.description, self._usual)
        for index, fit in study.questions(member).items() if len(self._x) else ():
            self._fill(fit.rows.means)
            self._write_sums(fit.search, statement["fits"][index, ...], with_outer=fit.awaits_outer)
        out[:] = statement.reshape(1).view(np.uint8)

    def _fill(self, fills: Numbers) -> None:
        """Gives each empty number that has an indicator its value in one fit."""
        for at, place, empty in self._filled:
            self._x[empty, at] = fills[place] - self.description.cohort.columns[place].mean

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


def sendable_rows(schema: DataSchema, rows: Numbers, patients: Numbers | None, least: int) -> tuple[Mask, str]:
    """Returns the rows whose sums may leave the site, and why any others may not, with a remedy."""
    kept, outcomes = np.ones(len(rows), bool), _outcome_groups(schema, rows[:, -1])
    whose, causes, few = Patients.of(patients, len(rows), least), [], f"fewer than {least} patients"
    if columns := small_cells.columns_with_small_cells(schema, rows, whose):
        causes.append(f"a category, or a pair of categories, has {few} here in {listed(columns)}")
    while True:
        kept = small_cells.without_small_cells(schema, rows, whose, kept)
        if not (rare := [group for group in outcomes if whose.is_small(kept & group)]):
            break
        causes.append(f"{few} here have one of the outcomes")
        # The sums of the other classes stay valid. But rows without their events would bias a rate or a hazard.
        kept &= ~np.any(rare, axis=0) & bool(target_of(schema).classes)
    varying = sum(_usual_spread(term.values(rows)[kept]) > 0 for term in study_terms(schema))
    if kept.sum() < ROWS_PER_TERM * varying * model_shape(schema)[0]:
        causes.append(f"it has fewer than {ROWS_PER_TERM} rows for each coefficient")
        kept[:] = False
    remedy = "merge rare categories, ignore columns, or lower cell_patients_min in node.toml if this site may"
    return kept, f"{', and as '.join(dict.fromkeys(causes))}. Their sums could reveal patients. Remedy: {remedy}"


def _outcome_groups(schema: DataSchema, target: Numbers) -> list[Mask]:
    """Returns the rows of each class, or those with an event. A gradient holds the sum of each such group's columns."""
    if classes := target_of(schema).classes:
        return [target == index for index in range(len(classes))]
    return [] if schema.loss is None else [target > 0]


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
    """Returns the terms' distances from the site's means, and a last column of ones. An empty number has the mean.

    The site's intercept takes up these means.
    """
    terms = study_terms(schema)
    x = np.zeros((len(rows), len(terms) + 1))
    x[:, -1] = 1
    for at, term in enumerate(terms):
        if _usual_spread(values := term.values(rows)):
            x[:, at] = np.nan_to_num(values - np.nanmean(values))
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
