"""Was it worth joining? Compares two models on the same test samples, with a 95 % interval of the difference.

The interval covers the choice of test samples, not the randomness of training.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal, TypeAlias

import numpy as np
from numpy.typing import ArrayLike, NDArray

from p2pnode.errors import ConfigError
from p2pnode.sitedata.wording import listed

Measure: TypeAlias = Literal["accuracy", "mean absolute error", "loss"]

_Z = 1.959964


@dataclass(frozen=True, eq=False)
class Scores:
    """How a model did on each test sample: 1 or 0 for the accuracy, else its error. `labels` are the true classes."""

    measure: Measure
    values: NDArray[np.float64]
    labels: NDArray[np.int64] | None = None


@dataclass(frozen=True)
class Difference:
    """Both models' measure on some samples, and the interval of joined − alone; None for a single error."""

    samples: int
    alone: float
    joined: float
    interval: tuple[float, float] | None


@dataclass(frozen=True)
class Comparison:
    """The network's model beside the one that a site trained alone.

    Args:
        verdict: "unclear" if the interval contains 0.
        summary: the verdict as a sentence.
        classes: the recall of each class that the test samples have.
    """

    measure: Measure
    verdict: Literal["helped", "hurt", "unclear"]
    summary: str
    overall: Difference
    classes: dict[str, Difference]


def compare(alone: ArrayLike, joined: ArrayLike, labels: ArrayLike, classes: Sequence[str] = ()) -> Comparison:
    """Compare the predictions of a model that you trained alone with those of the network's model.

    Args:
        alone, joined: one prediction for each test sample, on the CPU.
        labels: the true classes as integers, or the true numbers of a regression as floats.
        classes: their names.

    Raises:
        ConfigError: if the lengths differ, or a number is not finite.
    """
    truth, *predictions = (np.asarray(each).reshape(-1) for each in (labels, alone, joined))
    if not truth.size or any(each.size != truth.size for each in predictions):
        raise ConfigError("compare: each label needs one prediction of each model. Remedy: give outputs.argmax(1)")
    first, second = (
        Scores("mean absolute error", np.abs(each - truth))
        if truth.dtype.kind == "f"
        else Scores("accuracy", (each == truth).astype(np.float64), truth)
        for each in predictions
    )
    return compare_scores(first, second, classes)


def compare_scores(alone: Scores, joined: Scores, classes: Sequence[str] = ()) -> Comparison:
    """As `compare`."""
    if not np.isfinite([alone.values, joined.values]).all():
        raise ConfigError("compare: a model's outputs are not finite. Remedy: train it with a smaller lr")
    measure, by_class = joined.measure, {}
    overall = _difference(measure, alone.values, joined.values)
    for label in () if joined.labels is None else np.unique(joined.labels).tolist():
        rows = joined.labels == label
        name = classes[label] if label in range(len(classes)) else str(label)
        by_class[name] = _difference(measure, alone.values[rows], joined.values[rows])
    form = ".1%" if measure == "accuracy" else ".4g"
    figures = f"{measure} {overall.joined:{form}} joined, {overall.alone:{form}} alone"
    if by_class and (untested := [name for name in classes if name not in by_class]):
        figures += f". This site has no test samples of {listed(untested)}"
    low, high = overall.interval or (0, 0)
    better = overall.joined > overall.alone if measure == "accuracy" else overall.joined < overall.alone
    if low <= 0 <= high:
        summary = f"Joining did not help measurably on {overall.samples:,} test samples: {figures}."
        return Comparison(measure, "unclear", summary, overall, by_class)
    if better:
        return Comparison(measure, "helped", f"Joining helped: {figures}.", overall, by_class)
    return Comparison(measure, "hurt", f"Joining did not help; training alone is better: {figures}.", overall, by_class)


def _difference(measure: Measure, alone: NDArray[np.float64], joined: NDArray[np.float64]) -> Difference:
    gains, n, interval = joined - alone, len(alone), None
    if measure == "accuracy":
        # Wald's interval for paired proportions, with half a sample added to each of the four outcomes (Agresti–Min).
        won, lost, total = int((gains > 0).sum()) + 0.5, int((gains < 0).sum()) + 0.5, n + 2
        middle, half = (won - lost) / total, _Z * math.sqrt(won + lost - (won - lost) ** 2 / total) / total
        interval = max(-1.0, middle - half), min(1.0, middle + half)
    elif n > 1:
        from scipy.special import stdtrit

        middle, half = float(gains.mean()), float(stdtrit(n - 1, 0.975) * gains.std(ddof=1) / math.sqrt(n))
        interval = middle - half, middle + half
    return Difference(n, float(alone.mean()), float(joined.mean()), interval)
