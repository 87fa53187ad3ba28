"""Computes a study's estimates from the sites' sums: the pooled fit, and in the same rounds the fit without each site.

The fits share no state, and use none of the network's common statistics. So whatever a member states, or withholds, it
has no effect on the fit that lacks it. No rule defends a fit, and that is why an honest one equals the fit of its rows
in one place.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from p2pnode.aggregation.reproducible import total
from p2pnode.config.data_schema import MAGNITUDE_MAX, DataSchema
from p2pnode.config.newton import model_shape, regression_of
from p2pnode.sitedata.fit_record import GAPS, Errors, StudyFit, StudyRecord
from p2pnode.sitedata.statistics import Numbers
from p2pnode.sitedata.tables.regression import algebra
from p2pnode.sitedata.tables.regression.matrices import is_bounded
from p2pnode.sitedata.tables.regression.newton import Fields, Record, Search
from p2pnode.sitedata.tables.regression.statements import Statements
from p2pnode.sitedata.tables.regression.terms import study_terms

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
"""On the target's scale. In an exact fit, a smaller variance would make findings of rounding errors."""

_SCALE_MIN = 1e-7
"""A column's scale is at least this share of its mean, so that the rounding errors of a constant are no contrast."""

_OVERDISPERSED = 2.326
"""Counts vary too much if the score test of Dean and Lawless (JASA 84, 1989) finds that at the level of 1 %."""

_NO_CONTRAST, _COLLINEAR, _SEPARATION = (GAPS.index(gap) for gap in ("no contrast", "collinear", "separation"))

_ERRORS: tuple[Errors, ...] = "model", "sandwich", "cluster"


class Study:
    """The state of all fits, which all members hold alike. Fit 0 is the pooled one, and fit 1 + i lacks member i.

    Attributes:
        state: the bytes of all that changes. The caller may overwrite them with those of another member.
    """

    def __init__(self, schema: DataSchema, members: int) -> None:
        self.statements = Statements(schema, members)
        size, self._schema, self._members = self.statements.size, schema, members
        terms, self._is_linear = study_terms(schema) * model_shape(schema)[0], regression_of(schema) == "linear"
        self._places, self._is_per_unit = [term.place for term in terms], [term.is_per_unit for term in terms]
        self._is_filled = np.array([column.indicator and not column.classes for column in schema.row_columns])
        fit: Fields = [
            *Search.fields(size),
            ("fills", "<f8", (len(schema.row_columns),)),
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

    def fills(self, index: int) -> Numbers:
        """Returns for each column the value that an empty number with an indicator has in this fit."""
        return np.asarray(self._fits[index]["fills"])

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
        sites = {member: site for member, (site, _) in answers.items() if site["rows"]}
        rows, (scales, unit) = sum(int(site["rows"]) for site in sites.values()), self._scales(sites)
        has_other_fills = self._renew_fills(fit, sites)
        if has_other_fills and not search.trial.any():  # The first point tells which terms are collinear.
            return
        if not search.accepts(has_fallen=float(sums["change"]) < -_ROUNDING * unit * unit):
            return
        largest = np.maximum(fit["largest"], information.diagonal())
        usual = max(1, rows) * scales * scales
        negligible = _COLLINEAR_SHARE * information.diagonal() + _LOST_SHARE * np.maximum(largest, usual)
        factor = algebra.cholesky(information, negligible)
        if factor is None or not np.isfinite(step := algebra.solve(factor, sums["gradient"])).all():
            return
        if not np.isfinite(variances := _variances(factor)).all():  # The bits of a NaN differ between processors.
            return
        fit["largest"] = largest
        if not search.anchor.any():
            is_open, fit["first_variances"] = _left_open(factor, negligible), variances
            fit["first_gaps"] = np.where(information.diagonal() <= negligible, _NO_CONTRAST, _COLLINEAR * is_open)
        search.advance(step, scales / unit)
        variance = max(sums["spread"][0] / max(1, rows), _least_variance(unit)) if self._is_linear else 1.0
        if has_other_fills or not algebra.dot(step, sums["gradient"]) < _CLOSE * _CLOSE * variance:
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

    def _scales(self, sites: Mapping[int, Record]) -> tuple[Numbers, float]:
        """Returns the spread within these sites of each coefficient's term, and that of a linear regression's target.

        The scales only say which steps are too long, and which information is lost in rounding.
        """
        squares = self._mean(sites, lambda site: np.square(site["deviation"]) + np.square(_SCALE_MIN * site["mean"]))
        scales = np.where(squares * MAGNITUDE_MAX**2 > 1, np.sqrt(squares), 1.0)
        return np.where(self._is_per_unit, scales[self._places], 1.0), float(scales[-1]) if self._is_linear else 1.0

    def _renew_fills(self, fit: Record, sites: Mapping[int, Record]) -> bool:
        """Fills empty numbers with the means of these sites from now on. Returns whether that changes the sums."""
        is_filled = self._is_filled & np.any([site["empty"] for site in sites.values()], axis=0)
        earlier, fit["fills"] = fit["fills"].copy(), self._mean(sites, lambda site: site["mean"])
        return bool((is_filled & (earlier != fit["fills"])).any())

    def _mean(self, sites: Mapping[int, Record], figures: Callable[[Record], Numbers]) -> Numbers:
        """Returns for each column the mean of a figure of the sites, each of which counts by its cells with a value."""
        sums, cells = np.zeros((2, len(self._is_filled)))
        for site in sites.values():
            own = site["rows"] - site["empty"]
            sums, cells = sums + own * figures(site), cells + own
        return np.asarray(sums / np.maximum(1, cells))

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
            variances = np.maximum(variances, _least_variance(self._scales(sites)[1]) * covariance.diagonal())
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


def _least_variance(unit: float) -> float:
    return _RESIDUAL_VARIANCE_MIN * unit * unit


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
