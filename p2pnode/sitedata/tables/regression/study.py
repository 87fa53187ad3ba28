"""Computes a study's estimates from the sites' sums: the pooled fit, and in the same rounds the fit without each site.

The fits share no state. So whatever a member states, or withholds, it has no effect on the fit that lacks it. No rule
defends a fit, and that is why an honest one equals the fit of its rows in one place.
"""

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from p2pnode.aggregation.reproducible import total
from p2pnode.config.data_schema import MAGNITUDE_MAX, DataSchema
from p2pnode.config.newton import model_shape
from p2pnode.sitedata.cohort import Cohort, ColumnSummary
from p2pnode.sitedata.fit_record import GAPS, Errors, StudyFit, StudyRecord, StudySite
from p2pnode.sitedata.statistics import Numbers
from p2pnode.sitedata.tables.regression import algebra
from p2pnode.sitedata.tables.regression.matrices import is_bounded
from p2pnode.sitedata.tables.regression.newton import Fields, Record, Search
from p2pnode.sitedata.tables.regression.terms import count_study_terms

_CLOSE = 5e-4
"""The length of a step, in standard errors, below which it is short. A fit has converged after two such steps."""

_ROUNDING = 1e-3
"""The log-likelihood may fall by this much in a step that is accepted."""

_COLLINEAR_SHARE, _LOST_SHARE = 1e-11, 1e-13
"""Rounding errors hide information below these shares of a term's own, and of the most that the term has had.

No limit is in the columns' units. So a term that is only hard to determine, such as a year's square, has its estimate.
"""

_GROWS = 1.1
"""A term separates the outcomes if a short step raises its variance by this factor.

Each step toward an infinite estimate raises it by about e. Near a finite estimate, a short step does not change it.
"""

_HAS_GROWN = 1000
"""Steps stop in a direction whose information is lost in rounding. Other estimates may then stop running away too.

After that, a term also separates the outcomes if its variance has risen by this factor since the first point.
"""

_PATIENCE = 3
"""A fit that lacks one of its sites ends after so many short steps in a row."""

_RESIDUAL_VARIANCE_MIN = 1e-18
"""On the target's common scale. In an exact fit, a smaller variance would make findings of rounding errors."""

_OVERDISPERSED = 2.326
"""Counts vary too much if the score test of Dean and Lawless (JASA 84, 1989) finds that at the level of 1 %."""

_NO_CONTRAST, _COLLINEAR, _SEPARATION = (GAPS.index(gap) for gap in ("no contrast", "collinear", "separation"))

_ERRORS: tuple[Errors, ...] = "model", "sandwich", "cluster"


class Statements:
    """The format in which a site answers a round of the study. Its bytes are one record of `dtype`.

    The record `site` describes the site's rows as a `Cohort` does. Zeros mean that the site does not answer.
    `fits` has the site's sums for each fit:

    - `change`: how much its log-likelihood has risen from the anchor to the trial.
    - `gradient` and the triangle of `information`, at the trial.
    - the triangle of `outer`, the sum of the outer products of the scores, once the fit `awaits_outer`.
    - `spread`: the sum of the squared residuals, and that of the squared expected counts. Only the errors need them.

    Attributes:
        size: the number of coefficients.
    """

    def __init__(self, schema: DataSchema, members: int) -> None:
        self.schema, self.size = schema, model_shape(schema)[0] * count_study_terms(schema)
        self.has_outer = schema.group is not None or schema.loss == "poisson"
        columns, entries = len(schema.row_columns), algebra.triangle_size(self.size)
        site: Fields = [
            *((name, "<u4", ()) for name in ("answers", "rows", "withheld", "patients")),
            ("empty", "<u4", (columns,)),
            ("counts", "<u4", (sum(len(column.classes) for column in schema.row_columns),)),
            *((name, "<f8", (columns,)) for name in ("mean", "deviation")),
        ]
        sums: Fields = [
            ("change", "<f8", ()),
            ("gradient", "<f8", (self.size,)),
            ("information", "<f8", (entries,)),
            ("outer", "<f8", (entries * self.has_outer,)),
            ("spread", "<f8", (2,)),
        ]
        self.dtype = np.dtype([("site", site), ("fits", sums, (members + 1,))])

    def parse(self, data: NDArray[np.uint8]) -> Record | None:
        """Returns the statement in these bytes, or None if they state nothing, or rows that cannot exist."""
        statement = data.view(self.dtype).reshape(())
        site = statement["site"]
        rows, sums = int(site["rows"]), [counts.sum() for counts in self._counts(site)]
        adds_up = all(
            empty + counted == rows if column.classes else empty <= rows
            for column, empty, counted in zip(self.schema.row_columns, site["empty"].tolist(), sums, strict=True)
        )
        is_plausible = (np.abs([site["mean"], site["deviation"]]) <= MAGNITUDE_MAX).all()
        is_possible = adds_up and is_plausible and (site["deviation"] >= 0).all() and site["patients"] <= rows
        return statement if site["answers"] and is_possible else None

    def describe(self, site: Record, rows: StudySite) -> None:
        """Writes the description of a site's rows into the record `site` of its statement."""
        columns = rows.cohort.columns
        site["answers"], site["rows"], site["patients"] = 1, rows.cohort.rows, rows.patients
        site["withheld"], site["counts"] = rows.withheld, [count for column in columns for count in column.counts]
        for name in ("empty", "mean", "deviation"):
            site[name] = [getattr(column, name) for column in columns]

    def described(self, site: Record) -> StudySite:
        """Returns the description in the record `site` of a statement that has passed `parse`."""
        figures = zip(
            *(site[name].tolist() for name in ("empty", "mean", "deviation")), self._counts(site), strict=True
        )
        columns = [
            ColumnSummary(empty=empty, mean=mean, deviation=deviation, counts=counts.tolist())
            for empty, mean, deviation, counts in figures
        ]
        cohort = Cohort(rows=int(site["rows"]), left_out=0, columns=columns)
        return StudySite(cohort=cohort, withheld=int(site["withheld"]), patients=int(site["patients"]))

    def _counts(self, site: Record) -> list[NDArray[np.int64]]:
        ends = np.cumsum([len(column.classes) for column in self.schema.row_columns])
        return np.split(site["counts"].astype(np.int64), ends[:-1])


class Study:
    """The state of all fits, which all members hold alike. Fit 0 is the pooled one, and fit 1 + i lacks member i.

    Attributes:
        state: the bytes of all that changes. The caller may overwrite them with those of another member.
    """

    def __init__(self, schema: DataSchema, members: int) -> None:
        self.statements = Statements(schema, members)
        size, self._schema, self._members = self.statements.size, schema, members
        fit: Fields = [
            *Search.fields(size),
            *((name, "<f8", (size,)) for name in ("estimates", "variances")),
            *((name, "<f8", (size,)) for name in ("first_variances", "last_variances", "largest")),
            *((name, "<i8", ()) for name in ("last_rows", "awaits_outer")),
            *((name, "<i8", ()) for name in ("rounds", "converged_after", "in_a_row", "rows", "freedom", "errors")),
            *((name, "u1", (size,)) for name in ("first_gaps", "gaps")),
            ("sites", "u1", (members,)),
        ]
        fields = [("fits", fit, (members + 1,)), ("sites", self.statements.dtype["site"], (members,))]
        self._record = np.zeros((), np.dtype(fields, align=True))
        self.state = self._record.reshape(1).view(np.uint8)
        self._fits = [self._record["fits"][index, ...] for index in range(members + 1)]

    @property
    def is_done(self) -> bool:
        return all(map(_is_done, self._fits))

    def reopen(self) -> None:
        """Asks the sites about every fit again, since their rows may have changed. The results so far remain."""
        self._record["fits"]["in_a_row"] = self._record["fits"]["awaits_outer"] = 0

    def questions(self, member: int) -> dict[int, Search]:
        """Returns the searches of the open fits that have this member, by the fit's number."""
        asked = (index for index, fit in enumerate(self._fits) if index != 1 + member and not _is_done(fit))
        return {index: Search(self._fits[index]) for index in asked}

    def awaits_outer(self, index: int) -> bool:
        """Returns whether this fit has converged, and needs sandwich errors. The sites send no outer products before.

        They weigh each row by its squared residual, so they single out patients with a rare outcome.
        """
        return bool(self._fits[index]["awaits_outer"])

    def receive(self, parts: Mapping[int, NDArray[np.uint8]]) -> None:
        """Advances each open fit by the members' statements, which may hold any bytes."""
        parsed = {member: self.statements.parse(parts[member]) for member in sorted(parts)}
        statements = {member: one for member, one in parsed.items() if one is not None}
        for member, statement in statements.items():
            if not _is_done(self._fits[0]):
                self._record["sites"][member] = statement["site"]
        for index, fit in enumerate(self._fits):
            if not _is_done(fit):
                answers = {one: (each["site"], each["fits"][index, ...]) for one, each in statements.items()}
                answers = {one: each for one, each in answers.items() if one != index - 1 and _is_bounded(each[1])}
                with np.errstate(all="ignore"):  # A liar's numbers may overflow. The fit then gets no result.
                    self._advance(fit, answers, is_whole=len(answers) == self._members - bool(index))

    def record(self, names: Sequence[str]) -> StudyRecord:
        """Returns the results so far. `names` are those of the members."""
        described = (self._record["sites"][member, ...] for member in range(self._members))
        sites = zip(names, described, strict=True)
        return StudyRecord(
            fits=[_result(fit, without, names) for fit, without in zip(self._fits, [None, *names], strict=True)],
            sites={name: self.statements.described(site) for name, site in sites if site["answers"]},
        )

    def _advance(self, fit: Record, answers: Mapping[int, tuple[Record, Record]], *, is_whole: bool) -> None:
        """Takes one step of a fit. `answers` has the description of each site that counts, and its sums."""
        sums = np.zeros((), self.statements.dtype["fits"].base)
        for _, own in answers.values():
            _as_numbers(sums)[:] += _as_numbers(own)
        search, in_a_row, information = Search(fit), int(fit["in_a_row"]), algebra.symmetric(sums["information"])
        has_outer = bool(fit["awaits_outer"])
        fit["rounds"] += 1
        fit["in_a_row"] = fit["awaits_outer"] = 0
        if not search.accepts(has_fallen=float(sums["change"]) < -_ROUNDING):
            return
        sites = {member: site for member, (site, _) in answers.items() if site["rows"]}
        rows = sum(int(site["rows"]) for site in sites.values())
        largest = np.maximum(fit["largest"], information.diagonal())
        negligible = _COLLINEAR_SHARE * information.diagonal() + _LOST_SHARE * np.maximum(largest, max(1, rows))
        factor = algebra.cholesky(information, negligible)
        if factor is None or not np.isfinite(step := algebra.solve(factor, sums["gradient"])).all():
            return
        if not np.isfinite(variances := _variances(factor)).all():  # The bits of a NaN differ between processors.
            return
        fit["largest"] = largest
        if not search.anchor.any():
            is_open, fit["first_variances"] = _left_open(factor, negligible), variances
            fit["first_gaps"] = np.where(information.diagonal() <= negligible, _NO_CONTRAST, _COLLINEAR * is_open)
        search.advance(step)
        variance = max(sums["spread"][0] / max(1, rows), _RESIDUAL_VARIANCE_MIN) if self._is_linear else 1.0
        if not algebra.dot(step, sums["gradient"]) < _CLOSE * _CLOSE * variance:
            return
        is_open = _left_open(factor, negligible)
        if (is_open & (fit["first_gaps"] == 0)).any():
            is_open |= variances > _HAS_GROWN * fit["first_variances"]
        is_open |= variances > _GROWS * fit["last_variances"]
        is_comparable = in_a_row and rows == fit["last_rows"]  # Another site's rows would change the variances too.
        fit["last_variances"], fit["last_rows"] = variances, rows
        fit["awaits_outer"] = self._errors(sums, sites) != "model"
        if not is_comparable or (fit["awaits_outer"] and not has_outer):
            fit["in_a_row"] = 1
        elif self._conclude(fit, sums, factor, is_open, sites):
            fit["in_a_row"] = _PATIENCE if is_whole else in_a_row + 1

    def _conclude(
        self, fit: Record, sums: Record, factor: Numbers, is_open: NDArray[np.bool_], sites: Mapping[int, Record]
    ) -> bool:
        """Writes the result of a fit that has converged, and returns True, unless its variances are impossible."""
        rows, patients = (sum(int(site[name]) for site in sites.values()) for name in ("rows", "patients"))
        rank = int(np.isfinite(factor.diagonal()).sum())
        freedom = max(1, rows - rank - len(sites) * model_shape(self._schema)[0])
        covariance, errors = algebra.solve(factor, np.eye(len(factor))), self._errors(sums, sites)
        if errors == "model":
            variances = covariance.diagonal() * (sums["spread"][0] / freedom if self._is_linear else 1.0)
        else:
            variances = total(covariance * algebra.times(algebra.symmetric(sums["outer"]), covariance))
        if errors == "cluster" and self._schema.loss != "cox":  # as statsmodels corrects for few clusters
            variances *= patients / max(1, patients - 1) * (rows - 1) / freedom
        if not (is_open | (np.isfinite(variances) & (variances >= 0))).all():
            return False
        if self._is_linear:
            variances = np.maximum(variances, _RESIDUAL_VARIANCE_MIN * covariance.diagonal())
        fit["gaps"] = is_open * np.where(fit["first_gaps"], fit["first_gaps"], _SEPARATION)
        fit["estimates"], fit["variances"] = np.where(is_open, 0, [fit["trial"], variances])
        fit["converged_after"], fit["rows"], fit["freedom"] = fit["rounds"], rows, freedom
        fit["errors"], fit["sites"] = _ERRORS.index(errors), [member in sites for member in range(self._members)]
        return True

    def _errors(self, sums: Record, sites: Mapping[int, Record]) -> Errors:
        if self._schema.group is not None and any(site["patients"] < site["rows"] for site in sites.values()):
            return "cluster"
        excess, squares = sums["spread"]
        is_overdispersed = self._schema.loss == "poisson" and excess > _OVERDISPERSED * np.sqrt(2 * squares)
        return "sandwich" if is_overdispersed else "model"

    @property
    def _is_linear(self) -> bool:
        return self._schema.loss is None and self._schema.target is not None and not self._schema.target.classes


def _variances(factor: Numbers) -> Numbers:
    """Returns the diagonal of the inverse of the matrix that has this Cholesky factor."""
    return total(np.square(algebra.whiten(factor, np.eye(len(factor)))))


def _left_open(factor: Numbers, negligible: Numbers) -> NDArray[np.bool_]:
    """Returns for each coefficient whether it changes along a direction whose information is negligible."""
    if not (lost := np.flatnonzero(np.isinf(factor.diagonal()))).size:
        return np.zeros(len(factor), bool)
    nearly_flat = factor.copy()
    nearly_flat[lost, lost] = np.sqrt(negligible[lost]) / 100
    return _variances(nearly_flat) > _GROWS * _variances(factor)


def _is_done(fit: Record) -> bool:
    return bool(fit["in_a_row"] >= _PATIENCE)


def _as_numbers(sums: Record) -> NDArray[Any]:
    """Returns a view of all numbers in a site's sums for one fit."""
    return sums.reshape(1).view("<f8")


def _is_bounded(sums: Record) -> bool:
    return is_bounded(_as_numbers(sums))


def _result(fit: Record, without: str | None, names: Sequence[str]) -> StudyFit:
    if not fit["converged_after"]:
        return StudyFit(without=without, rounds=int(fit["rounds"]))
    return StudyFit(
        without=without,
        rounds=int(fit["converged_after"]),
        sites=[name for name, counts in zip(names, fit["sites"], strict=True) if counts],
        rows=int(fit["rows"]),
        freedom=int(fit["freedom"]),
        errors=_ERRORS[int(fit["errors"])],
        estimates=fit["estimates"].tolist(),
        variances=fit["variances"].tolist(),
        gaps=[GAPS[gap] for gap in fit["gaps"]],
    )
