"""Whether a measure still follows the goal where it is highest: Goodhart's law, arXiv 2410.09638.

You optimise a measure, such as the training loss, because you want a goal, such as the accuracy on other data. What
happens when you optimise it further depends on the tail of the discrepancy between them.

`goodhart` replaces the ranks of both by the quantiles of a normal distribution, so their units do not matter. If
measure and goal are jointly normal, then the goal rises along a straight line, however high the measure is. A
discrepancy with a heavier tail bends this line down at the top, or even turns it. So `goodhart` fits a line with one
bend by least squares. It tests the bend, and the correlation above it.
"""

import math
from collections.abc import Iterator
from dataclasses import dataclass
from statistics import NormalDist
from typing import Literal

import numpy as np
from numpy.typing import ArrayLike, NDArray

type GoodhartVerdict = Literal["healthy", "weak", "strong", "insufficient"]

PAIRS_MIN = 50
"""Fewest pairs for a verdict."""

SIGNIFICANT = 2.0
"""Standard errors by which the correlation of all pairs must differ from zero."""

SIGNIFICANT_BEND, SIGNIFICANT_FALL = 2.75, 2.25
"""The same for the bend, and for the correlation above it. They are more, because this is the best of several bends."""

BENDS = np.arange(-2, 3, 0.5)
"""Where the line may bend, in standard deviations of the measure."""

BESIDE_MIN = 12
"""Fewest pairs on each side of the bend."""

ROUNDING = 1e-12
"""Discrepancies below this part of the measures' range are errors of floating-point numbers."""

SHOWN = (1.0, 0.5, 0.25, 0.1)
"""Top fractions that a result describes."""

type Numbers = NDArray[np.float64]


@dataclass(frozen=True, slots=True)
class Top:
    """The pairs with the highest measures.

    Args:
        fraction: their share of all pairs.
        pairs: their number.
        correlation: how the ranks of measure and goal correlate, as normal quantiles; None if one is constant.
        goal: the mean of their goals.
    """

    fraction: float
    pairs: int
    correlation: float | None
    goal: float


@dataclass(frozen=True, slots=True)
class Goodhart:
    """How a measure and a goal are related.

    Args:
        verdict: "healthy", "weak", "strong" or "insufficient", as `p2pnode.goodhart` explains them.
        pairs: how many were compared.
        tops: the pairs with the highest measures, by fraction.
        tail_index: α of the discrepancy's upper tail, by Hill's estimator: P(discrepancy > t) falls as t^−α. Above 6
            the tail is light. None if there is no such tail.
    """

    verdict: GoodhartVerdict
    pairs: int
    tops: tuple[Top, ...]
    tail_index: float | None


def goodhart(measure: ArrayLike, goal: ArrayLike) -> Goodhart:
    """Compare a measure with the goal that it stands for, over many candidates: checkpoints, models or trials.

    | verdict | when the measure rises further, the goal |
    | --- | --- |
    | healthy | rises, too |
    | weak | rises more slowly than before, or no longer: optimising the measure becomes useless |
    | strong | falls: optimising the measure does harm |
    | insufficient | cannot be told: fewer than 50 pairs, or no relation between the two |

    If the pairs are independent and jointly normal, then some 3 % of the verdicts at most are weak or strong. The
    checkpoints of a run depend on each other, so their verdict describes only this run.

    Args:
        measure: (N,), higher is better; so pass a loss with a minus.
        goal: (N,), higher is better. Pairs with a number that is not finite are left out.

    Raises:
        ValueError: if they are not two lists of the same length.
    """
    measures, goals = np.asarray(measure, np.float64), np.asarray(goal, np.float64)
    if measures.ndim != 1 or measures.shape != goals.shape:
        raise ValueError(f"measure {measures.shape}, goal {goals.shape}. Remedy: pass two lists of the same length")
    known = np.isfinite(measures) & np.isfinite(goals)
    measures, goals = measures[known], goals[known]
    if len(measures) < PAIRS_MIN:
        return Goodhart("insufficient", len(measures), (), None)
    x, y = _normal_scores(measures), _normal_scores(goals)
    highest = np.argsort(-x, kind="stable")
    tops = tuple(_top(fraction, x[highest], y[highest], goals[highest]) for fraction in SHOWN)
    return Goodhart(_verdict(x, y), len(x), tops, _tail_index(measures, goals))


def _normal_scores(values: Numbers) -> Numbers:
    """For the rank of each value, the quantile of a standard normal distribution. Equal values share one."""
    _, place, counts = np.unique(values, return_inverse=True, return_counts=True)
    ranks = (np.cumsum(counts) - counts / 2) / len(values)
    return np.array([*map(NormalDist().inv_cdf, ranks.tolist())])[place]


def _verdict(x: Numbers, y: Numbers) -> GoodhartVerdict:
    _, bend, at = min(_bends(x, y), default=(0.0, 0.0, -math.inf))
    if _significance(x[x > at], y[x > at]) < -SIGNIFICANT_FALL:
        return "strong"
    if _significance(x, y) < SIGNIFICANT:
        return "insufficient"
    return "weak" if bend < -SIGNIFICANT_BEND else "healthy"


def _bends(x: Numbers, y: Numbers) -> Iterator[tuple[float, float, float]]:
    """The fits of y = c₀ + c₁·x + c₂·max(0, x − at) that bend down: squared error, c₂ in standard errors, and `at`."""
    for at in BENDS.tolist():
        terms = np.stack([np.ones_like(x), x, np.maximum(0, x - at)])
        products = terms @ terms.T
        if not BESIDE_MIN <= (x > at).sum() <= len(x) - BESIDE_MIN or np.linalg.matrix_rank(products) < 3:
            continue
        inverse = np.linalg.inv(products)
        coefficients = inverse @ (terms @ y)
        error = float(((y - coefficients @ terms) ** 2).sum())
        # Ranks are exact to 1/N only, so a perfect fit leaves an error, too.
        variance = (error / (len(x) - 3) + len(x) ** -2) * inverse[2, 2]
        if coefficients[2] < 0:
            yield error, float(coefficients[2] / math.sqrt(variance)), at


def _top(fraction: float, x: Numbers, y: Numbers, goals: Numbers) -> Top:
    """Describe the first pairs, as the highest measures come first."""
    count = math.ceil(fraction * len(x))
    return Top(fraction, count, _correlation(x[:count], y[:count]), float(goals[:count].mean()))


def _correlation(x: Numbers, y: Numbers) -> float | None:
    return float(np.corrcoef(x, y)[0, 1]) if np.ptp(x) > 0 and np.ptp(y) > 0 else None


def _significance(x: Numbers, y: Numbers) -> float:
    """The correlation, in the standard errors of unrelated pairs."""
    return (_correlation(x, y) or 0.0) * math.sqrt(len(x))


def _tail_index(measures: Numbers, goals: Numbers) -> float | None:
    """Hill's estimate over the √N largest discrepancies, from their median.

    The discrepancy is what remains of the measure after a linear fit on the goal.
    """
    centred = goals - goals.mean()
    spread = centred @ centred
    discrepancy = measures - (centred @ measures / spread * centred if spread else 0)
    largest = np.sort(discrepancy - np.median(discrepancy))[::-1][: math.isqrt(len(measures)) + 1]
    if largest[-1] <= ROUNDING * np.ptp(measures) or largest[0] == largest[-1]:
        return None
    return float(1 / np.log(largest[:-1] / largest[-1]).mean())
