"""Computes the log-likelihood of one site's rows with its derivatives, for each kind of regression.

The inputs x have the shape (rows, p), and their last column is the intercept's. A regression has m linear predictors
for each row: one, or one for each class but the first. Its m·p coefficients are ordered by predictor, then by input.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import dataclass
from itertools import combinations_with_replacement

import numpy as np
from numpy.typing import NDArray
from scipy import linalg, sparse, special

from p2pnode.sitedata.statistics import Numbers

type Indices = NDArray[np.intp]

_CELLS_AT_ONCE = 2**20

_EXPONENT_MAX = 60.0
"""Beyond this logarithm of an expected count, the exponential goes on as its tangent, so that no sum overflows."""

_HAZARD_RANGE = 300.0
"""No log-hazard counts as further than this from the median one, so that no risk set's sum overflows or underflows."""

_INTERCEPT_STEPS = 100


@dataclass(frozen=True, eq=False)
class Fitted:
    """The log-likelihood of rows at given linear predictors, with its derivatives by these predictors.

    Args:
        residuals: the first derivatives, of shape (rows, m).
        weights: gives each row's negative second derivative by two of its predictors.
    """

    log_likelihood: float
    residuals: Numbers
    weights: Callable[[int, int], Numbers]

    def gradient(self, x: Numbers) -> Numbers:
        by_output: Numbers = self.residuals.T @ x
        return by_output.ravel()

    def information(self, x: Numbers) -> Numbers:
        """Returns the negative Hessian of the log-likelihood by the coefficients."""
        return self.moments(x)

    def moments(self, x: Numbers, rows: Indices | slice = slice(None)) -> Numbers:
        """Returns the weighted sum of the outer products of these rows' inputs, of shape (m·p, m·p)."""
        outputs, inputs, x = self.residuals.shape[1], x.shape[1], x[rows]
        blocks = np.empty((outputs, inputs, outputs, inputs))
        for one, other in combinations_with_replacement(range(outputs), 2):
            blocks[one, :, other] = blocks[other, :, one] = _weighted_products(x, self.weights(one, other)[rows])
        return blocks.reshape(outputs * inputs, -1)

    def scores(self, x: Numbers, groups: Indices) -> Numbers:
        """Returns each group's part of the gradient, of shape (groups, m·p). `groups` numbers the rows' groups."""
        return np.hstack([_by_group(groups, residuals, x) for residuals in self.residuals.T])


class Outcome(ABC):
    """The outcomes of one site's rows, with their distribution."""

    outputs = 1

    @abstractmethod
    def at(self, predictors: Numbers) -> Fitted:
        """Evaluates the likelihood at linear predictors of shape (rows, m). The result is always finite."""

    @abstractmethod
    def with_intercepts(self, predictors: Numbers) -> Fitted:
        """Evaluates it after adding the intercepts that fit these rows best. This is the profile likelihood."""


@dataclass(frozen=True, eq=False)
class Measurements(Outcome):
    """Numbers with normal errors of variance 1. The log-likelihood is minus half the sum of the squared residuals."""

    values: Numbers

    def at(self, predictors: Numbers) -> Fitted:
        residuals = self.values[:, None] - predictors
        return Fitted(-float(np.square(residuals).sum()) / 2, residuals, lambda *_: np.ones(len(residuals)))

    def with_intercepts(self, predictors: Numbers) -> Fitted:
        return self.at(predictors + np.mean(self.values - predictors[:, 0]))


@dataclass(frozen=True, eq=False)
class Counts(Outcome):
    """Counts with a Poisson distribution. `offsets` are added to the logarithms of their expected values."""

    counts: Numbers
    offsets: Numbers

    def at(self, predictors: Numbers) -> Fitted:
        logarithms = predictors[:, 0] + self.offsets
        bounded = np.minimum(logarithms, _EXPONENT_MAX)
        means, counts = np.exp(bounded), self.counts
        # The terms of a perfect fit are subtracted, so that large counts do not drown a small change in rounding.
        terms = counts * logarithms - special.xlogy(counts, counts) + counts - means * (1 + (logarithms - bounded))
        return Fitted(float(terms.sum()), (counts - means)[:, None], lambda *_: means)

    def with_intercepts(self, predictors: Numbers) -> Fitted:
        if not self.counts.any():  # The best rate is 0, whatever the coefficients are.
            return Fitted(0.0, np.zeros_like(predictors), lambda *_: np.zeros(len(predictors)))
        return self.at(predictors + (np.log(self.counts.sum()) - special.logsumexp(predictors[:, 0] + self.offsets)))


class Classes(Outcome):
    """The labels of a logistic regression with two or more classes. A predictor is the log-odds against class 0."""

    def __init__(self, labels: Indices, classes: int) -> None:
        self.outputs = classes - 1
        self._labels, self._counts = labels, np.bincount(labels, minlength=classes)

    def at(self, predictors: Numbers) -> Fitted:
        return self._shifted(predictors, np.zeros(self.outputs + 1))

    def with_intercepts(self, predictors: Numbers) -> Fitted:
        """A class that these rows lack gets the intercept −∞, so they say nothing about its coefficients."""
        with np.errstate(divide="ignore"):
            intercepts = np.log(self._counts) - np.append(0, np.median(predictors, axis=0))
        ones, fitted, room = np.ones((len(predictors), 1)), self._shifted(predictors, intercepts), 2.0
        for _ in range(_INTERCEPT_STEPS):
            gradient = fitted.gradient(ones)
            step = np.linalg.solve(fitted.information(ones) + 1e-10 * np.eye(self.outputs), gradient)
            if step @ gradient < 1e-18:
                break
            step = np.append(0, step * min(1.0, room / np.abs(step).max()))
            trial = self._shifted(predictors, intercepts + step)
            if trial.log_likelihood >= fitted.log_likelihood * (1 + 1e-12):
                intercepts, fitted, room = intercepts + step, trial, 2 * room
            else:
                room = np.abs(step).max() / 4
        return fitted

    def _shifted(self, predictors: Numbers, intercepts: Numbers) -> Fitted:
        rows = np.arange(len(predictors))
        logits = np.vstack([np.zeros(len(rows)), predictors.T]) + intercepts[:, None]
        logarithms = special.log_softmax(logits, axis=0)
        shares = np.exp(logarithms)
        residuals = -shares
        residuals[self._labels, rows] += 1
        return Fitted(
            float(logarithms[self._labels, rows].sum()),
            residuals[1:].T,
            lambda one, other: shares[one + 1] * ((one == other) - shares[other + 1]),
        )


class EventTimes(Outcome):
    """The times of Cox's partial likelihood, with Efron's correction for ties (JASA 72, 1977).

    Of d events at one time, the k-th has the share k/d of their hazards taken out of its risk set, for k = 0, …, d−1.

    Attributes:
        moments: for each row, the number of different event times at which it is at risk.
        of_events, taken_out: for each event in the order of time, its row's moment, and the share k/d.
    """

    def __init__(self, times: Numbers, events: NDArray[np.bool_]) -> None:
        event_times, tied = np.unique(times[events], return_counts=True)
        self.events, self.moments = events, np.searchsorted(event_times, times, "right")
        self.of_events = np.repeat(np.arange(1, len(tied) + 1), tied)
        earlier = np.arange(len(self.of_events)) - np.repeat(tied.cumsum() - tied, tied)
        self.taken_out = earlier / np.repeat(tied, tied)

    def at(self, predictors: Numbers) -> Fitted:
        logarithms = np.clip(predictors[:, 0] - np.median(predictors), -_HAZARD_RANGE, _HAZARD_RANGE)
        hazards = np.exp(logarithms)
        sizes = self.in_risk_sets(hazards, np.ones((len(hazards), 1)))[:, 0]
        expected = hazards * self.while_at_risk(1 / sizes[:, None])[:, 0]
        value = float(logarithms[self.events].sum() - np.log(sizes).sum())
        return _FittedHazards(value, (self.events - expected)[:, None], lambda *_: expected, self, hazards, sizes)

    def with_intercepts(self, predictors: Numbers) -> Fitted:
        """The partial likelihood has no intercept: the site's baseline hazard has cancelled."""
        return self.at(predictors)

    def in_risk_sets(self, hazards: Numbers, x: Numbers) -> Numbers:
        """Returns for each event the sum of hazard·x over its risk set."""
        at_risk = _by_group(self.moments, hazards, x)[::-1].cumsum(axis=0)[::-1]
        tied = _by_group(self.moments, hazards * self.events, x)
        sums: Numbers = at_risk[self.of_events] - self.taken_out[:, None] * tied[self.of_events]
        return sums

    def while_at_risk(self, values: Numbers) -> Numbers:
        """Returns for each row the sum of the events' values, each by the share of the row that its risk set has."""
        whole, taken_out = (self.by_moment(shares, values) for shares in (np.ones(len(values)), self.taken_out))
        sums: Numbers = whole.cumsum(axis=0)[self.moments]
        sums[self.events] -= taken_out[self.moments[self.events]]
        return sums

    def by_moment(self, shares: Numbers, values: Numbers) -> Numbers:
        """Returns for each moment the sum of share·value over its events."""
        return _by_group(self.of_events, shares, values)


@dataclass(frozen=True, eq=False)
class _FittedHazards(Fitted):
    """Cox's likelihood compares each event with the mean of its risk set, so its rows are not independent terms."""

    times: EventTimes
    hazards: Numbers
    sizes: Numbers

    def information(self, x: Numbers) -> Numbers:
        means = self._means(x)
        information: Numbers = self.moments(x) - means.T @ means
        return information

    def scores(self, x: Numbers, groups: Indices) -> Numbers:
        """Returns the sums of the score residuals of Lin and Wei (JASA 84, 1989)."""
        times, means = self.times, self._means(x)
        scores = self.residuals * x + self.hazards[:, None] * times.while_at_risk(means / self.sizes[:, None])
        of_tied = times.by_moment(1 / np.bincount(times.of_events)[times.of_events], means)
        scores[times.events] -= of_tied[times.moments[times.events]]
        return _by_group(groups, np.ones(len(x)), scores)

    def _means(self, x: Numbers) -> Numbers:
        return self.times.in_risk_sets(self.hazards, x) / self.sizes[:, None]


def given_intercepts(information: Numbers, inputs: int) -> Numbers:
    """Returns the matrix T that removes the intercepts from a score s, as Ts, and from its information H, as THTᵀ.

    T has a row for each coefficient but the intercepts. THTᵀ is the information of the profile likelihood.
    """
    is_intercept = np.arange(len(information)) % inputs == inputs - 1
    of_intercepts = linalg.pinvh(information[np.ix_(is_intercept, is_intercept)], atol=1e-9)
    projection: Numbers = np.eye(len(information))[~is_intercept]
    projection[:, is_intercept] = -information[np.ix_(~is_intercept, is_intercept)] @ of_intercepts
    return projection


def _weighted_products(x: Numbers, weights: Numbers) -> Numbers:
    products, length = np.zeros((x.shape[1],) * 2), max(1, _CELLS_AT_ONCE // x.shape[1])
    for at in range(0, len(x), length):
        products += x[at : at + length].T @ (x[at : at + length] * weights[at : at + length, None])
    return products


def _by_group(groups: Indices, weights: Numbers, values: Numbers) -> Numbers:
    """Returns the weighted sum of the rows of `values` in each group, from 0 to the largest one."""
    shape = int(groups.max(initial=0)) + 1, len(groups)
    sums: Numbers = sparse.csc_array((weights, groups, np.arange(len(groups) + 1)), shape) @ values
    return sums
