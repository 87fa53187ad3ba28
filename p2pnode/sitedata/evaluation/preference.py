"""Decides whether a site's own test data clearly prefer a model of a set to the main one.

A model is clearly better if its gain is too large for chance, and large enough to matter. The confidence intervals of
all models of the set hold together at 95 % (Bonferroni). They cover the choice of test samples, but not the randomness
of training. Only the site's own scores enter this decision. The other sites' claims enter only `agreement`. Under
`--keep-best`, however, their claims have helped to choose the round of each model that is compared here.
"""

import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Literal, Self

import numpy as np

from p2pnode.protocols.committee import one_honest_quorum
from p2pnode.sitedata.evaluation import measures
from p2pnode.sitedata.evaluation.comparison import Scores
from p2pnode.sitedata.evaluation.measures import Estimate, wilson
from p2pnode.sitedata.statistics import Numbers

BRIER = "Brier score"
"""This judges a classifier where it is known. It shows a real gain on far fewer samples than the accuracy does."""

_SHARES = ("accuracy", "C-index")
"""These measures lie between 0 and 1, and higher is better. All others are errors."""

_MATTERS, _WITHOUT_INTERVAL = (0.01, 0.05), (0.1, 0.25)
"""The least gain with and without a confidence interval: of a share, and relative to the main model's error."""

_OBSERVATIONS_MIN, _SAMPLES_WITHOUT_INTERVAL_MIN = 20, 50


@dataclass(frozen=True, eq=False)
class Tested:
    """Holds one model's score on a site's test data.

    Args:
        samples: the number of test samples; None if a script does not state it.
        each: the score of each sample, if that is known. Their mean is `value`.
        patients: as in `Scores`.
        accuracy: the accuracy beside a Brier score. A model that is clearly less often right is not preferred.
        loss: the task's own mean loss, which may weigh the classes. A model with a clearly higher one is not preferred.
            It is NaN if the runs' losses cannot be compared.
    """

    measure: str
    value: float
    samples: int | None
    each: Numbers | None = None
    patients: Numbers | None = None
    accuracy: float | None = None
    loss: float = math.nan

    @classmethod
    def of_samples(
        cls, measure: str, each: Numbers, patients: Numbers | None = None, accuracy: float | None = None
    ) -> Self:
        return cls(measure, float(each.mean()), len(each), each, patients, accuracy)

    @classmethod
    def of_scores(cls, scores: Scores) -> Self:
        """Takes the Brier scores of a table with classes, and else the scores as they are."""
        measure, each, accuracy = str(scores.measure), scores.values, None
        if measure == "accuracy" and scores.outputs is not None and scores.truth is not None:
            measure, each, accuracy = BRIER, brier_scores(scores.outputs, scores.truth), float(each.mean())
        return cls.of_samples(measure, each, scores.patients, accuracy)

    def interval(self) -> tuple[float, float] | None:
        """Returns the 95 % confidence interval of the value, or None if the scores give none."""
        if not math.isfinite(self.value):
            return None
        if self.measure == "accuracy" and self.samples and self.patients is None:
            return wilson(self.value, self.samples)
        return None if self.each is None else Estimate.mean(self.each).interval(self.patients)


@dataclass(frozen=True)
class Preference:
    """Names the model that a site's test data prefer, by the site that it leaves out.

    Args:
        main, other: the scores of the main model and of this one.
        interval: the confidence interval of this model's value minus the main one's; None if the scores give none.
    """

    without: str
    main: Tested
    other: Tested
    interval: tuple[float, float] | None


def brier_scores(risks: Numbers, labels: Numbers) -> Numbers:
    """Returns each sample's Brier score. A prediction that is not finite gets the worst, 1."""
    return np.nan_to_num(measures.brier_scores(risks, labels), nan=1.0)


def preferred(pairs: Mapping[str, tuple[Tested, Tested]], models: int) -> Preference | None:
    """Returns the best of the models that are clearly better than the main one, or None if there is none.

    Args:
        pairs: the scores of the main model and of another one on the same data, by the site that the other leaves out.
        models: the number of models without a site in the whole set.
    """
    clear = (found for name, pair in pairs.items() if (found := _if_clear(name, *pair, models)) is not None)
    # All gains over a main model without a finite score have the same size, so the models' own scores then decide.
    return max(
        clear,
        key=lambda one: (size_of_gain(one.main, one.other), gain(one.other.measure, 0, one.other.value)),
        default=None,
    )


def is_clearly_better(main: Tested, other: Tested) -> bool:
    """Returns whether the other model's gain over the main one is too large for chance, and large enough to matter."""
    return _if_clear("", main, other, models=1) is not None


def is_probably_better(main: Tested, other: Tested) -> bool:
    """Returns whether the other model's gain has half the size that matters, and half a standard error."""
    if not (math.isfinite(main.value) and math.isfinite(other.value)):
        return math.isfinite(other.value)
    observations, standard_error = _spread(main, other) or (main.samples or _OBSERVATIONS_MIN, 0.0)
    matters = size_of_gain(main, other) >= _MATTERS[main.measure not in _SHARES] / 2
    return matters and observations >= _OBSERVATIONS_MIN and abs(other.value - main.value) >= standard_error / 2


def gain(measure: str, main: float, other: float) -> float:
    """Returns how much better the other value is than the main model's."""
    return other - main if measure in _SHARES else main - other


def agreement(gains: Iterable[float], f: int) -> Literal["agree", "disagree", "unclear"]:
    """Returns what the other sites' claimed gains say.

    An answer has at least one honest site behind it. If the honest sites are split, f liars can decide which one it is.
    """
    better = [one > 0 for one in gains]
    agree, disagree = (better.count(answer) >= one_honest_quorum(f) for answer in (True, False))
    return "unclear" if agree == disagree else "agree" if agree else "disagree"


def size_of_gain(main: Tested, other: Tested) -> float:
    """Returns the gain of a share, or the gain relative to the main model's error."""
    if not math.isfinite(main.value):
        return math.inf
    scale = 1.0 if main.measure in _SHARES else abs(main.value)
    return gain(main.measure, main.value, other.value) / scale if scale else 0.0


def _if_clear(name: str, main: Tested, other: Tested, models: int) -> Preference | None:
    from scipy.special import stdtrit

    if not math.isfinite(other.value) or main.samples != other.samples or _is_worse_otherwise(main, other):
        return None
    if not math.isfinite(main.value):
        return Preference(name, main, other, None)
    change, size, kind = other.value - main.value, size_of_gain(main, other), 0 if main.measure in _SHARES else 1
    if (spread := _spread(main, other)) is None:
        are_enough = main.samples is None or main.samples >= _SAMPLES_WITHOUT_INTERVAL_MIN
        return Preference(name, main, other, None) if are_enough and size >= _WITHOUT_INTERVAL[kind] else None
    observations, standard_error = spread
    if observations < _OBSERVATIONS_MIN or size < _MATTERS[kind]:
        return None
    half = float(stdtrit(observations - 1, 1 - 0.025 / models)) * standard_error
    return Preference(name, main, other, (change - half, change + half)) if abs(change) > half else None


def _is_worse_otherwise(main: Tested, other: Tested) -> bool:
    """Returns whether the other model's loss or accuracy is clearly worse than the main model's."""
    if other.loss - main.loss > _MATTERS[1] * abs(main.loss):
        return True
    if main.accuracy is None or other.accuracy is None:
        return False
    ours, theirs = Tested("accuracy", main.accuracy, main.samples), Tested("accuracy", other.accuracy, other.samples)
    return is_clearly_better(theirs, ours)


def _spread(main: Tested, other: Tested) -> tuple[int, float] | None:
    """Returns the number of independent observations, and the standard error of the difference; None if unknown."""
    if main.each is not None and other.each is not None:
        observations = len(main.each if main.patients is None else np.unique(main.patients))
        return observations, Estimate.mean(other.each - main.each).standard_error(main.patients) or 0.0
    if main.measure != "accuracy" or main.samples is None:
        return None
    # This is the error of independent samples. Two models tend to fail on the same samples, so the true one is smaller.
    return main.samples, math.sqrt(sum(one.value * (1 - one.value) for one in (main, other)) / main.samples)
