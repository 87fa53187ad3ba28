"""Was it worth joining? Compares two models on the same test samples, with a 95 % interval of the difference.

The interval covers the choice of test samples, not the randomness of training.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Literal, Self, TypeAlias

import numpy as np
from numpy.typing import ArrayLike, NDArray

from p2pnode.errors import ConfigError
from p2pnode.sitedata.evaluation import measures
from p2pnode.sitedata.evaluation.measures import Calibration, Estimate
from p2pnode.sitedata.wording import listed

Measure: TypeAlias = Literal["accuracy", "mean absolute error", "loss", "deviance", "C-index"]

REFERENCE = "a patient with the fill value of each number, and the first category of each other column"
"""Who has the hazard ratio 1 in the predictions of a Cox model."""

_Z = 1.959964


@dataclass(frozen=True, eq=False)
class Scores:
    """How a model did on each test sample: 1 or 0 for the accuracy, else its error.

    Args:
        labels: the true classes.
        outputs, truth: of a table: (samples, classes) risks or (samples, 1) numbers, and what they predict.
        patients: a number that the samples of one patient share.
    """

    measure: Measure
    values: NDArray[np.float64]
    labels: NDArray[np.int64] | None = None
    outputs: NDArray[np.float64] | None = None
    truth: NDArray[np.float64] | None = None
    patients: NDArray[np.float64] | None = None

    @classmethod
    def of_outputs(
        cls, outputs: NDArray[np.float64], truth: NDArray[np.float64], patients: NDArray[np.float64] | None
    ) -> "Scores":
        if outputs.shape[1] == 1:
            return cls("mean absolute error", np.abs(outputs[:, 0] - truth), None, outputs, truth, patients)
        right = (outputs.argmax(1) == truth).astype(np.float64)
        return cls("accuracy", right, truth.astype(np.int64), outputs, truth, patients)

    @property
    def estimates(self) -> dict[str, Estimate]:
        """The further measures of a table by name."""
        return {} if self.outputs is None or self.truth is None else measures.of_outputs(self.outputs, self.truth)

    @property
    def error(self) -> Estimate:
        """Of a table: the Brier score or the mean absolute error."""
        return self.estimates.get("Brier score") or Estimate.mean(self.values)

    @property
    def guessing(self) -> float | None:
        """Of a table: the measure of a guess that knows no feature; see `measures.guessing`."""
        return None if self.outputs is None or self.truth is None else measures.guessing(self.outputs, self.truth)

    def calibration(self, classes: tuple[str, ...]) -> Calibration | None:
        """Of a table, whose target has these classes."""
        if self.outputs is None or self.truth is None:
            return None
        return measures.calibration(self.outputs, self.truth, classes, self.patients)

    @classmethod
    def together(cls, sites: Sequence[Self]) -> "Scores":
        """The scores on the test rows of all these sites' tables."""
        outputs, truth = (np.concatenate([getattr(site, name) for site in sites]) for name in ("outputs", "truth"))
        return cls.of_outputs(outputs, truth, cls.patients_of(sites))

    @staticmethod
    def patients_of(sites: Sequence["Scores"]) -> NDArray[np.float64] | None:
        """The same identifier at two sites stands for two patients."""
        patients = [site.patients + 2 * i for i, site in enumerate(sites) if site.patients is not None]
        return np.concatenate(patients) if patients else None


@dataclass(frozen=True)
class Difference:
    """Both models' measure on some samples, and the interval of joined − alone; None for a single error."""

    samples: int
    alone: float
    joined: float
    interval: tuple[float, float] | None


@dataclass(frozen=True)
class Coefficient:
    """What a term adds to a linear model's number, log-hazard, log-rate, or log-odds against the first class.

    Args:
        odds_ratio, hazard_ratio, rate_ratio: e to the power of the value, under the name that suits the outcome.
        column: the term's column; None for the intercept.
        clip: of a term per unit, the bounds to which the model clips the column's numbers, in the column's unit.
        fill: of a term per unit, the number that the model takes for a missing value.
        missing, zero: the schema's texts that mean a missing value, or 0. One term of each column has them. An empty
            cell is a missing value, unless `zero` has "".
    """

    term: str
    of: str
    value: float
    odds_ratio: float | None
    column: str | None = None
    clip: tuple[float, float] | None = None
    fill: float | None = None
    missing: tuple[str, ...] = ()
    zero: tuple[str, ...] = ()
    hazard_ratio: float | None = None
    rate_ratio: float | None = None


@dataclass(frozen=True)
class Models:
    """The linear model beside the MLP on the same test rows, by a `measure` that people know.

    Args:
        better: by the rule of a `Comparison`'s verdict; None if that is unclear.
    """

    measure: str
    linear: float
    mlp: float
    better: Literal["linear", "mlp"] | None

    @classmethod
    def of(cls, linear: Scores, mlp: Scores) -> "Models":
        verdict = compare_scores(linear, mlp).verdict
        ones, others = (scores.estimates or {scores.measure: Estimate.mean(scores.values)} for scores in (linear, mlp))
        name = next(iter(ones))
        better: dict[str, Literal["linear", "mlp"]] = {"helped": "mlp", "hurt": "linear"}
        return cls(name, ones[name].value, others[name].value, better.get(verdict))

    def advice(self, used: str, where: str) -> list[str]:
        """A sentence if the network has the worse model."""
        if self.better in (None, used):
            return []
        winner = "the MLP beats the linear model" if self.better == "mlp" else "the linear model beats the MLP"
        return [
            f"{where}, {winner}: {self.measure} {self.mlp:.3f} for the MLP, {self.linear:.3f} for the linear model. "
            f"Remedy: create the network with --model {self.better}"
        ]


@dataclass(frozen=True)
class Comparison:
    """The network's model beside the one that a site trained alone.

    Args:
        verdict: "unclear" if the interval contains 0. For the classes of a table it follows the intervals of the AUC
            and the Brier score instead, and is also unclear if they disagree.
        summary: the verdict as a sentence.
        classes: the recall of each class that the test samples have.
        measures: of a table, the AUC and the Brier score, or R². The further fields are for tables only, too.
        guessing: the accuracy of always guessing the commonest class, the error of guessing the median, or the
            deviance of guessing the mean rate.
        calibration, coefficients: of the network's model. Only a linear one has coefficients.
        models: the network's kind of model beside the other kind, which this site trained alone.
        advice: what to do about these results.
    """

    measure: Measure
    verdict: Literal["helped", "hurt", "unclear"]
    summary: str
    overall: Difference
    classes: dict[str, Difference]
    measures: dict[str, Difference] = field(default_factory=dict)
    guessing: float | None = None
    calibration: Calibration | None = None
    coefficients: tuple[Coefficient, ...] = ()
    models: Models | None = None
    advice: tuple[str, ...] = ()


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
        raise ConfigError(
            "compare: each label needs one prediction of each model",
            remedy="give outputs.argmax(1)",
            code="compare.prediction-count",
        )
    first, second = (
        Scores("mean absolute error", np.abs(each - truth))
        if truth.dtype.kind == "f"
        else Scores("accuracy", (each == truth).astype(np.float64), truth)
        for each in predictions
    )
    return compare_scores(first, second, classes)


def compare_scores(alone: Scores, joined: Scores, classes: Sequence[str] = ()) -> Comparison:
    """As `compare`."""
    parts = (alone.values, joined.values, alone.outputs, joined.outputs)
    if not all(part is None or np.isfinite(part).all() for part in parts):
        raise ConfigError(
            "compare: a model's outputs are not finite",
            remedy="train it with a smaller lr",
            code="compare.non-finite-outputs",
        )
    measure, by_class = joined.measure, {}
    overall = _difference(alone, joined, np.ones(len(joined.values), bool))
    for label in () if joined.labels is None else np.unique(joined.labels).tolist():
        name = classes[label] if label in range(len(classes)) else str(label)
        by_class[name] = _difference(alone, joined, joined.labels == label)
    further = {
        name: Difference(overall.samples, one.value, other.value, (other - one).interval(joined.patients))
        for (name, one), other in zip(alone.estimates.items(), joined.estimates.values(), strict=True)
    }
    deciding = further if "Brier score" in further else {measure: overall}
    signs = {_sign(name, difference) for name, difference in deciding.items()} - {0}
    figures = "; ".join(_figures(name, one) for name, one in (further | {measure: overall}).items())
    if by_class and (untested := [name for name in classes if name not in by_class]):
        figures += f". This site has no test samples of {listed(untested)}"
    if signs == {1}:
        return Comparison(measure, "helped", f"Joining helped: {figures}.", overall, by_class, further)
    if signs == {-1}:
        summary = f"Joining did not help; training alone is better: {figures}."
        return Comparison(measure, "hurt", summary, overall, by_class, further)
    summary = f"Joining did not help measurably on {overall.samples:,} test samples: {figures}."
    if signs:
        summary = f"Joining helped by one measure, and hurt by another: {figures}."
    return Comparison(measure, "unclear", summary, overall, by_class, further)


def format_of(measure: str) -> str:
    """The format in which people see the values of a measure."""
    return {"accuracy": ".1%", "AUC": ".3f", "Brier score": ".3f", "R²": ".3f", "C-index": ".3f"}.get(measure, ".4g")


def _figures(measure: str, difference: Difference) -> str:
    form = format_of(measure)
    return f"{measure} {difference.joined:{form}} joined, {difference.alone:{form}} alone"


def _sign(measure: str, difference: Difference) -> int:
    """1 if the joined model is better, −1 if it is worse, and 0 if the interval contains 0."""
    low, high = difference.interval or (0, 0)
    return 0 if low <= 0 <= high else 1 if (low > 0) == (measure in ("accuracy", "AUC", "C-index")) else -1


def _difference(alone: Scores, joined: Scores, rows: NDArray[np.bool_]) -> Difference:
    gains, n = joined.values[rows] - alone.values[rows], int(rows.sum())
    interval = None
    if joined.measure != "accuracy" or joined.patients is not None:
        interval = Estimate.mean(gains).interval(None if joined.patients is None else joined.patients[rows])
    if joined.measure == "accuracy":
        # Wald's interval for paired proportions, with half a sample added to each of the four outcomes (Agresti–Min).
        won, lost, total = int((gains > 0).sum()) + 0.5, int((gains < 0).sum()) + 0.5, n + 2
        middle, half = (won - lost) / total, _Z * math.sqrt(won + lost - (won - lost) ** 2 / total) / total
        ends = middle - half, middle + half, *(interval or ())  # the rows of one patient may widen it
        interval = max(-1.0, min(ends)), min(1.0, max(ends))
    return Difference(n, float(alone.values[rows].mean()), float(joined.values[rows].mean()), interval)
