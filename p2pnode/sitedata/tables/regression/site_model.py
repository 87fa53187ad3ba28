"""Computes a site's sums for the network's model, from its training rows."""

from collections.abc import Sequence
from copy import copy
from dataclasses import dataclass
from typing import Self

import numpy as np
from numpy.typing import NDArray
from scipy.sparse import csgraph

from p2pnode.config.data_schema import DataSchema
from p2pnode.config.newton import ROWS_PER_TERM
from p2pnode.sitedata.statistics import Numbers, Scaler
from p2pnode.sitedata.tables.outcomes import common_count
from p2pnode.sitedata.tables.regression import small_cells
from p2pnode.sitedata.tables.regression.likelihoods import (
    Classes,
    Counts,
    EventTimes,
    Fitted,
    Indices,
    Measurements,
    Outcome,
    given_intercepts,
)
from p2pnode.sitedata.tables.regression.small_cells import Mask, Patients
from p2pnode.sitedata.tables.rows import inputs_of, target_of

_BLURRED_MIN = 3
"""The blurred rows fill at least so many cells, because the matrix has their mean in place of each one's values."""


@dataclass(frozen=True, eq=False)
class Blur:
    """The rows of which a site's matrix must not say which values of different columns occur together.

    For these rows, the matrix treats the columns as independent. That changes the path of the fit, but not its end,
    which the gradients alone decide.

    Args:
        rows: their indices among the training rows.
        groups: a number for each input. The covariance of two inputs is kept only if they have the same one.
    """

    rows: Indices
    groups: Indices

    @classmethod
    def of(cls, schema: DataSchema, rows: Numbers, patients: Patients, inputs: NDArray[np.float32]) -> Self | None:
        """Returns the blur for these loaded rows and their inputs, or None if they meet the limits."""
        has_room = len(rows) >= ROWS_PER_TERM * inputs_of(schema)
        kept = small_cells.without_small_cells(schema, rows, patients, np.full(len(rows), has_room))
        if kept.all():
            return None
        if (lacking := _BLURRED_MIN * patients.least - patients.count(~kept)) > 0:
            others = np.setdiff1d(patients.numbers, patients.numbers[~kept])
            kept &= ~np.isin(patients.numbers, others[:lacking])
        # The gradients have the true moments of the blurred rows, so those need enough patients in each category too.
        while (more := small_cells.companions(schema, rows, patients, ~kept)).any() or lacking > 0:
            kept, lacking = small_cells.without_small_cells(schema, rows, patients, kept & ~more), 0
        columns = np.repeat(np.arange(len(schema.columns)), [column.width for column in schema.columns])
        groups = _groups(schema, rows, patients, inputs, columns) if has_room else columns
        return cls(np.flatnonzero(~kept), groups)

    def applied(self, information: Numbers, fitted: Fitted, x: Numbers) -> Numbers:
        """Returns the information matrix of all rows, without the covariances that it must not show."""
        moments, outputs = fitted.moments(x, self.rows), fitted.residuals.shape[1]
        projection = given_intercepts(moments, x.shape[1])
        groups, slopes = np.tile(self.groups, outputs), np.arange(len(moments)) % x.shape[1] < len(self.groups)
        blurred = information.copy()
        blurred[np.ix_(slopes, slopes)] -= (projection @ moments @ projection.T) * (groups[:, None] != groups)
        # Cox's information is less than these moments, so the difference may be negative in some direction.
        values, vectors = np.linalg.eigh(blurred)
        return np.asarray(blurred - (vectors * np.minimum(values, 0)) @ vectors.T)


def _groups(
    schema: DataSchema, rows: Numbers, patients: Patients, inputs: NDArray[np.float32], columns: Indices
) -> Indices:
    """Returns the `groups` of a `Blur`. `columns` has the column of each input.

    All columns of measurements form one group, as they have no cells. Columns that follow from each other do too: the
    members must see that they are collinear, and their pairs of categories reveal no more than single ones.
    """
    pairs = zip(schema.columns, rows.T, strict=False)
    categories = [small_cells.categories_of(column, cells, patients) for column, cells in pairs]
    measured = np.array([not each for each in categories])[columns]
    linked = (columns[:, None] == columns) | (measured[:, None] & measured)
    rare = [one for each in categories for one in each if patients.is_small(one)]
    common = inputs[~np.any(rare, axis=0)] if rare else inputs
    if len(common) >= ROWS_PER_TERM * len(columns):
        values, vectors = np.linalg.eigh(np.atleast_2d(np.cov(common, rowvar=False)))
        flat = vectors[:, values < 1e-9]
        linked |= np.abs(flat @ flat.T) > 1e-4
    return np.asarray(csgraph.connected_components(linked)[1], np.intp)


class SiteModel:
    """The likelihood of the model's coefficients on one site's training rows, as the model sees these rows.

    Args:
        features, labels: as `rows.features` and `rows.labels` give them for this scaler.
        blur: hides small cells in the information matrix. A matrix that stays at the site, or is masked, needs none.
        hidden: the rows of which only the total outcome counts. Their likelihood is that of this total: their own,
            divided by the one with intercepts that fit the total. Which row has which outcome cancels in that ratio.
    """

    def __init__(
        self,
        schema: DataSchema,
        scaler: Scaler,
        features: NDArray[np.floating],
        labels: NDArray[np.number],
        blur: Blur | None = None,
        hidden: Mask | None = None,
    ) -> None:
        self._x, self._blur = np.ones((len(features), features.shape[1] + 1)), blur
        self._x[:, :-1] = features
        if not len(features):  # One row of zeros makes all sums 0.
            self._x, labels = np.zeros((1, self._x.shape[1])), np.zeros((1, *labels.shape[1:]))
        truth = labels.astype(np.float64).reshape(len(labels), -1)
        self._hidden: tuple[Mask, Outcome] | None = None
        if hidden is not None and hidden.any():
            truth[hidden, 0] = np.sort(truth[hidden, 0])  # So not even a rounding error tells whose they are.
            self._hidden = hidden, _outcome(schema, scaler, truth[hidden])
        self._outcome = _outcome(schema, scaler, truth)
        if schema.loss == "cox":  # Only differences between rows count, and large means would cost precision.
            self._x[:, :-1] -= self._x[:, :-1].mean(axis=0)

    def gradient(self, trial: Numbers, anchor: Numbers) -> tuple[Numbers, float]:
        """Returns the gradient of the log-likelihood at `trial`, and how far it is below its tangent at `anchor`."""
        fitted, before = self._at(trial), self._at(anchor)
        tangent = float(before.gradient(self._x) @ (trial - anchor))
        return fitted.gradient(self._x), tangent - (fitted.log_likelihood - before.log_likelihood)

    def information(self, point: Numbers) -> Numbers:
        fitted = self._at(point)
        information = fitted.information(self._x)
        return information if self._blur is None else self._blur.applied(information, fitted, self._x)

    def dispersion(self, point: Numbers) -> float:
        """Returns the ratio of the residuals' variance to the one that the likelihood assumes."""
        fitted = self._at(point)
        assumed = sum(float(fitted.weights(output, output).sum()) for output in range(self._outcome.outputs))
        return float(np.square(fitted.residuals).sum()) / assumed if assumed > 0 and self._hidden is None else 1.0

    def without_blur(self) -> Self:
        """Returns the same likelihood with its exact matrix, which must stay at the site."""
        exact = copy(self)
        exact._blur = None
        return exact

    def _at(self, point: Numbers) -> Fitted:
        fitted = self._outcome.at(predictors := self._x @ point.reshape(self._outcome.outputs, -1).T)
        if self._hidden is None:
            return fitted
        rows, outcome = self._hidden
        given_total, residuals = outcome.with_intercepts(predictors[rows]), fitted.residuals.copy()
        residuals[rows] -= given_total.residuals
        return Fitted(fitted.log_likelihood - given_total.log_likelihood, residuals, fitted.weights)


def _outcome(schema: DataSchema, scaler: Scaler, labels: Numbers) -> Outcome:
    """Undoes the scaling of counts and events, so that the information is that of the true rows."""
    columns: Sequence[Numbers] = list(labels.T)
    if classes := target_of(schema).classes:
        return Classes(columns[0].astype(np.intp), len(classes))
    if schema.loss == "cox":
        return EventTimes(columns[0], columns[1] > 0)
    if schema.loss == "poisson":
        return Counts(columns[0] * common_count(scaler), columns[1] + np.log(common_count(scaler)))
    return Measurements(columns[0])
