"""Takes one fit of a study from its sites' sums to its estimates, or to the reasons why terms have none."""

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from p2pnode.aggregation.reproducible import total
from p2pnode.config.newton import ROUNDS, model_shape, regression_of
from p2pnode.sitedata.fit_record import GAPS, OMITTED, Errors, StudyFit
from p2pnode.sitedata.statistics import Numbers
from p2pnode.sitedata.tables.regression import algebra
from p2pnode.sitedata.tables.regression.fit_rows import FitRows
from p2pnode.sitedata.tables.regression.matrices import is_bounded
from p2pnode.sitedata.tables.regression.newton import Record, Search
from p2pnode.sitedata.tables.regression.statements import Statements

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
"""A fit waits so many rounds for a site's answer to a point. Then it goes on without that site."""

_RESIDUAL_VARIANCE_MIN = 1e-18
"""A share of the target's variance. In an exact fit, a smaller variance would make findings of rounding errors."""

_ABSENCES_MAX = 2
"""A fit that has begun anew so often for lack of a site no longer takes that site's answers."""

_OVERDISPERSED = 2.326
"""Counts vary too much if the score test of Dean and Lawless (JASA 84, 1989) finds that at the level of 1 %."""

_NO_CONTRAST, _COLLINEAR, _SEPARATION = (GAPS.index(gap) for gap in ("no contrast", "collinear", "separation"))

_ERRORS: tuple[Errors, ...] = "model", "sandwich", "cluster"


class Fit:
    """One fit, in the columns' own units. All that changes is in a record of the common state.

    The fit stays at a point until its sites have answered, which they may do in different rounds. If the answers
    describe other rows than before, it begins anew. So all its steps are for the same rows.

    Attributes:
        without: the member that it lacks on purpose, or None.
    """

    def __init__(self, record: Record, statements: Statements, without: int | None) -> None:
        self._record, self._schema, self.without = record, statements.schema, without
        self._state, self._outcome = record["state"], record["outcome"]
        self.search, self._is_linear = Search(self._state), regression_of(self._schema) == "linear"
        self._places = [term.place for term in statements.terms]
        self._is_per_unit = np.array([term.is_per_unit for term in statements.terms])

    @staticmethod
    def fields(statements: Statements) -> list[Any]:
        """Returns the fields that the record needs.

        `answers` and `sums` collect what the sites have stated at the present point. `described` has the answers with
        which the `state` of the search began.
        """
        size, members = (statements.size,), (statements.members,)
        state = [
            *Search.fields(statements.size),
            *((name, "<f8", size) for name in ("first_variances", "last_variances", "largest")),
            *((name, "<i8", ()) for name in ("is_close", "awaits_outer", "is_done")),
            ("first_gaps", "u1", size),
        ]
        outcome = [
            *((name, "<f8", size) for name in ("estimates", "variances")),
            *((name, "<i8", ()) for name in ("rounds", "freedom", "errors")),
            ("gaps", "u1", size),
        ]
        return [
            *((name, statements.dtype["site"], members) for name in ("answers", "described")),
            ("sums", statements.dtype["fits"].base),
            *((name, "<i8", ()) for name in ("rounds", "waited")),
            ("absences", "u1", members),
            ("state", state),
            ("outcome", outcome),
        ]

    @property
    def is_done(self) -> bool:
        return bool(self._state["is_done"])

    @property
    def awaits_outer(self) -> bool:
        """Returns whether the fit has converged, and needs sandwich errors. The sites send no outer products before.

        They weigh each row by its squared residual, so they single out patients with a rare outcome.
        """
        return bool(self._state["awaits_outer"])

    @property
    def rows(self) -> FitRows:
        return FitRows(self._record["described"])

    def reopen(self) -> None:
        """Asks the sites again. The result remains until they describe other rows."""
        self._record["absences"] = 0
        if self.is_done:
            self._state["is_done"] = self._state["is_close"] = self._state["awaits_outer"] = 0

    def receive(self, statements: Mapping[int, tuple[Record, Record]]) -> None:
        """Takes a round's answers: the description of each site that has sent one, and its sums for this fit."""
        record = self._record
        answers, sums = record["answers"], record["sums"]
        for member, (site, own) in statements.items():
            if self._is_welcome[member] and not answers["answers"][member] and is_bounded(_as_numbers(own)):
                answers[member] = site
                _as_numbers(sums)[:] += _as_numbers(own)
        record["rounds"] += 1
        record["waited"] += 1
        if record["waited"] < _PATIENCE and not answers["answers"][self._awaited()].all():
            return
        if answers.tobytes() == record["described"].tobytes() or self._begin_anew():
            self._advance(sums, self.rows)
        for name in ("answers", "sums", "waited"):
            _clear(record[name])

    def result(self, names: Sequence[str]) -> StudyFit:
        """Returns the result so far. `names` are those of the members."""
        outcome, rows, without = self._outcome, self.rows, None if self.without is None else names[self.without]
        if not outcome["rounds"]:
            had_enough_rounds = self.is_done or self._record["rounds"] >= ROUNDS
            columns = zip(self._schema.columns, rows.has_outliers, strict=False)
            outlying = [column.name for column, has_outliers in columns if has_outliers and had_enough_rounds]
            return StudyFit(without=without, rounds=int(self._record["rounds"]), outlying=outlying)
        return StudyFit(
            without=without,
            rounds=int(outcome["rounds"]),
            sites=[name for name, counts in zip(names, rows.members, strict=True) if counts],
            rows=rows.rows,
            omitted=sum(int(rows.sites[name].sum(dtype=np.int64)) for name in OMITTED),
            freedom=int(outcome["freedom"]),
            errors=_ERRORS[int(outcome["errors"])],
            estimates=outcome["estimates"].tolist(),
            variances=outcome["variances"].tolist(),
            gaps=[GAPS[gap] for gap in outcome["gaps"]],
        )

    @property
    def _is_welcome(self) -> NDArray[np.bool_]:
        absences = self._record["absences"]
        return np.asarray((np.arange(len(absences)) != self.without) & (absences < _ABSENCES_MAX))

    def _awaited(self) -> NDArray[np.bool_]:
        """Returns the members for which the fit waits: all at its first and last point, and else its own sites."""
        own = self._record["described"]["answers"] > 0
        return self._is_welcome if self._state["is_close"] or not own.any() else own

    def _begin_anew(self) -> bool:
        """Starts the search for the rows that the answers describe. Returns whether the sums suit its first point."""
        has_moved = self.search.trial.any()
        self._record["absences"] += self._record["described"]["answers"] > self._record["answers"]["answers"]
        self._record["described"] = self._record["answers"]
        _clear(self._state)
        _clear(self._outcome)
        return not has_moved

    def _advance(self, sums: Record, rows: FitRows) -> None:
        """Takes one step, and concludes if it is the second short one in a row."""
        state, was_close, has_outer = self._state, bool(self._state["is_close"]), self.awaits_outer
        state["is_close"] = state["awaits_outer"] = 0
        scales, unit = np.where(self._is_per_unit, rows.scales[self._places], 1.0), self._unit(rows)
        if not self.search.accepts(has_fallen=float(sums["change"]) < -_ROUNDING * unit * unit):
            return
        information = algebra.symmetric(sums["information"])
        largest, usual = np.maximum(state["largest"], information.diagonal()), max(1, rows.rows) * scales * scales
        negligible = _COLLINEAR_SHARE * information.diagonal() + _LOST_SHARE * np.maximum(largest, usual)
        factor = algebra.cholesky(information, negligible)
        if factor is None or not np.isfinite(step := algebra.solve(factor, sums["gradient"])).all():
            return
        if not np.isfinite(variances := _variances(factor)).all():  # The bits of a NaN differ between processors.
            return
        state["largest"] = largest
        if not self.search.anchor.any():
            is_open, state["first_variances"] = _left_open(factor, negligible), variances
            state["first_gaps"] = np.where(information.diagonal() <= negligible, _NO_CONTRAST, _COLLINEAR * is_open)
        self.search.advance(step, scales / unit)
        if not algebra.dot(step, sums["gradient"]) < _CLOSE * _CLOSE * self._dispersion(sums, rows, max(1, rows.rows)):
            return
        errors = self._errors(sums, rows)
        if was_close and (has_outer or errors == "model"):
            self._conclude(sums, rows, factor, self._without_estimate(_left_open(factor, negligible), variances))
        state["is_close"], state["awaits_outer"], state["last_variances"] = 1, errors != "model", variances

    def _without_estimate(self, is_open: NDArray[np.bool_], variances: Numbers) -> NDArray[np.bool_]:
        """Returns the coefficients that the information leaves open, and those that are running away."""
        if (is_open & (self._state["first_gaps"] == 0)).any():
            is_open = is_open | (variances > _HAS_GROWN * self._state["first_variances"])
        return np.asarray(is_open | (variances > _GROWS * self._state["last_variances"]))

    def _conclude(self, sums: Record, rows: FitRows, factor: Numbers, is_open: NDArray[np.bool_]) -> None:
        """Ends a fit that has converged, unless its variances are impossible."""
        if (is_open & self._is_per_unit & rows.has_outliers[self._places]).any():
            self._state["is_done"] = 1
            return
        rank = int(np.isfinite(factor.diagonal()).sum())
        freedom = max(1, rows.rows - rank - int(rows.members.sum()) * model_shape(self._schema)[0])
        covariance, errors = algebra.solve(factor, np.eye(len(factor))), self._errors(sums, rows)
        if errors == "model":
            variances = covariance.diagonal() * self._dispersion(sums, rows, freedom)
        else:
            variances = total(covariance * algebra.times(algebra.symmetric(sums["outer"]), covariance))
        if errors == "cluster" and self._schema.loss != "cox":  # as statsmodels corrects for few clusters
            variances *= rows.patients / max(1, rows.patients - 1) * (rows.rows - 1) / freedom
        if self._is_linear:
            variances = np.maximum(variances, self._least_dispersion(rows) * covariance.diagonal())
        if not (is_open | (np.isfinite(variances) & (variances >= 0))).all():
            return
        outcome, first_gaps, self._state["is_done"] = self._outcome, self._state["first_gaps"], 1
        outcome["gaps"] = is_open * np.where(first_gaps, first_gaps, _SEPARATION)
        outcome["estimates"], outcome["variances"] = np.where(is_open, 0, [self.search.trial, variances])
        outcome["rounds"], outcome["freedom"] = self._record["rounds"], freedom
        outcome["errors"] = _ERRORS.index(errors)

    def _errors(self, sums: Record, rows: FitRows) -> Errors:
        if self._schema.group is not None and rows.patients < rows.rows:
            return "cluster"
        excess, squares = sums["spread"]
        is_overdispersed = self._schema.loss == "poisson" and excess > _OVERDISPERSED * np.sqrt(2 * squares)
        return "sandwich" if is_overdispersed else "model"

    def _unit(self, rows: FitRows) -> float:
        """Returns the scale of the linear predictor."""
        return float(rows.scales[-1]) if self._is_linear else 1.0

    def _dispersion(self, sums: Record, rows: FitRows, freedom: int) -> float:
        """Returns the variance of a linear regression's residuals, and 1 for any other regression."""
        return max(float(sums["spread"][0]) / freedom, self._least_dispersion(rows)) if self._is_linear else 1.0

    def _least_dispersion(self, rows: FitRows) -> float:
        return _RESIDUAL_VARIANCE_MIN * self._unit(rows) * self._unit(rows)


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


def _as_numbers(sums: Record) -> NDArray[Any]:
    """Returns a view of all numbers in a site's sums for one fit."""
    return sums.reshape(1).view("<f8")


def _clear(part: Record) -> None:
    part[...] = np.zeros((), part.dtype)
