"""Combines the figures that sites claim into one summary, which up to f liars cannot move beyond the honest figures.

With f > 0, the summary is the mean without the f lowest and the f highest figures. It uses no weights, because a liar
also chooses its standard error and its number of samples. A figure that is no finite number counts as missing, and
with fewer than 2f+1 figures there is no summary.

With f = 0, nobody lies, and the summary is that of a random-effects meta-analysis: DerSimonian and Laird's estimate,
with Hartung and Knapp's interval, which is never narrower than the t-interval of the weights alone.
"""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Literal, NamedTuple

import numpy as np
from scipy.special import expit, logit, ndtri, stdtrit

from p2pnode.aggregation.trimming import trimmed_mean
from p2pnode.protocols.committee import honest_majority_quorum
from p2pnode.sitedata.evaluation.measures import Estimate
from p2pnode.sitedata.statistics import Numbers

Interval = tuple[float, float]

FIGURE_MAX = 1e100
"""A figure of a greater magnitude counts as infinite, so that no sum or square overflows."""

_ERRORS = 1e-50, 1e50
"""The standard errors that can give a weight, on the scale of their measure."""


class _Scale(NamedTuple):
    """Maps a measure's range, from `low` to `high`, to all numbers. Sampling errors are more nearly normal there."""

    low: float
    high: float
    forward: Callable[[float], float]
    back: Callable[[float], float]
    slope: Callable[[float], float]


_LOGIT = _Scale(0, 1, lambda x: float(logit(x)), lambda x: float(expit(x)), lambda x: 1 / (x * (1 - x)))
_LOG = _Scale(0, math.inf, math.log, lambda x: math.exp(min(x, math.log(FIGURE_MAX))), lambda x: 1 / x)
_PLAIN = _Scale(-math.inf, math.inf, float, float, lambda _: 1.0)
_SCALES = {
    **dict.fromkeys(("AUC", "C-index", "accuracy", "Brier score"), _LOGIT),
    **dict.fromkeys(("mean absolute error", "deviance"), _LOG),
}


@dataclass(frozen=True)
class Figure:
    """Holds what one site claims of a measure. A liar may give each field any value.

    Args:
        error: the standard error of the value.
    """

    value: float | None
    error: float | None = None
    samples: int | None = None

    @property
    def usable(self) -> float | None:
        """Returns the value, or None if it is no finite number."""
        return self.value if self.value is not None and abs(self.value) <= FIGURE_MAX else None

    def interval(self, measure: str) -> Interval | None:
        """Returns the 95 % confidence interval, which stays within the measure's range.

        There is none without a positive standard error, or for a value at the end of the range, such as an AUC of 1.
        """
        if (scaled := _scaled(self, scale := _SCALES.get(measure, _PLAIN))) is None:
            return None
        centre, half = scaled[0], float(ndtri(0.975)) * scaled[1]
        return scale.back(centre - half), scale.back(centre + half)


def interval_of(estimate: Estimate, measure: str, patients: Numbers | None) -> Interval | None:
    """Returns `Figure.interval` for a measure of rows that are at hand. `Estimate.interval` explains `patients`."""
    return Figure(estimate.value, estimate.standard_error(patients)).interval(measure)


@dataclass(frozen=True)
class Summary:
    """Holds the summary of the sites' figures.

    Args:
        value: the pooled estimate. It is None if fewer than `needed` sites have a figure.
        method: how the figures were pooled: "trimmed mean", "random effects", "mean" or "mean by samples".
        sites: the number of sites that have a figure.
        needed: the number of figures that a summary needs.
        interval: for "random effects" and "mean", the 95 % confidence interval of the mean over such sites. For
            "trimmed mean", each end is the trimmed mean of that end of the sites' intervals. That is the interval of a
            typical site, and no confidence interval of the mean.
    """

    value: float | None
    interval: Interval | None
    method: Literal["trimmed mean", "random effects", "mean", "mean by samples"]
    sites: int
    needed: int


def pooled(figures: Sequence[Figure], measure: str, f: int) -> Summary:
    """Returns the summary of a measure of which each site has estimated its own value.

    With f = 0, a site without a standard error has no weight. All sites then count equally, so that none is dropped.
    """
    usable, scale = [one for one in figures if one.usable is not None], _SCALES.get(measure, _PLAIN)
    values = [value for one in usable if (value := one.usable) is not None]
    counts = len(values), honest_majority_quorum(f)
    if f:
        # A missing interval is one without ends. So a liar gains nothing by leaving its interval out.
        intervals = [one.interval(measure) or (-math.inf, math.inf) for one in usable]
        low, high = (_trimmed([ends[side] for ends in intervals], f) for side in (0, 1))
        return Summary(
            _trimmed(values, f), None if low is None or high is None else (low, high), "trimmed mean", *counts
        )
    if len(usable) < 2:
        return Summary(next(iter(values), None), usable[0].interval(measure) if usable else None, "mean", *counts)
    scaled = [found for one in usable if (found := _scaled(one, scale)) is not None]
    if len(scaled) < len(usable):
        mean = float(np.mean(values))
        half = float(stdtrit(len(values) - 1, 0.975) * np.std(values, ddof=1)) / math.sqrt(len(values))
        is_in_range = scale.low <= min(values) and max(values) <= scale.high  # a script may state per cent
        low, high = (scale.low, scale.high) if is_in_range else (-math.inf, math.inf)
        # Sites with common test data may have equal figures, which says nothing about the sampling error.
        ends = (max(low, mean - half), min(high, mean + half)) if min(values) < max(values) else None
        return Summary(mean, ends, "mean", *counts)
    centre, half = _random_effects(scaled)
    return Summary(
        scale.back(centre), (scale.back(centre - half), scale.back(centre + half)), "random effects", *counts
    )


def mean_change(changes: Sequence[Figure], f: int) -> Summary:
    """Returns the summary of the sites' changes of a score. It has no interval, since no site shares paired errors.

    With f = 0 it is weighted by samples, if all sites state them. It is then the change on all their rows together.
    """
    usable = [(value, one.samples or 0) for one in changes if (value := one.usable) is not None]
    values, samples = [value for value, _ in usable], [samples for _, samples in usable]
    counts = len(values), honest_majority_quorum(f)
    if not f and values and min(samples) > 0:
        return Summary(float(np.average(values, weights=samples)), None, "mean by samples", *counts)
    return Summary(_trimmed(values, f), None, "trimmed mean" if f else "mean", *counts)


def _trimmed(values: Sequence[float], f: int) -> float | None:
    """Returns the trimmed mean. It is None if liars may be the majority, or if an infinite value is not trimmed."""
    if len(values) < honest_majority_quorum(f):
        return None
    mean = float(trimmed_mean(np.array(values)[:, None], f, exact=True)[0])
    return mean if math.isfinite(mean) else None


def _scaled(figure: Figure, scale: _Scale) -> tuple[float, float] | None:
    """Returns the value and its standard error on the scale, by the delta method, or None if that is impossible."""
    value = figure.usable
    if value is None or figure.error is None or not scale.low < value < scale.high:
        return None
    error = figure.error * scale.slope(value)
    return (scale.forward(value), error) if _ERRORS[0] < error < _ERRORS[1] else None


def _random_effects(scaled: Sequence[tuple[float, float]]) -> tuple[float, float]:
    """Returns the mean of two or more pairs of a value and its standard error, and half of its 95 % interval."""
    values, errors = np.array(scaled).T
    freedom, weights = len(values) - 1, 1 / errors**2
    heterogeneity = weights @ (values - np.average(values, weights=weights)) ** 2
    # This is Σw − Σw²/Σw, in a form that does not cancel to 0 if one weight dwarfs the others.
    divisor = 2 * (weights[1:] @ np.cumsum(weights)[:-1]) / weights.sum()
    weights = 1 / (errors**2 + max(0.0, (heterogeneity - freedom) / divisor))
    centre = float(np.average(values, weights=weights))
    inflation = max(1.0, weights @ (values - centre) ** 2 / freedom)
    return centre, float(stdtrit(freedom, 0.975)) * math.sqrt(inflation / weights.sum())
