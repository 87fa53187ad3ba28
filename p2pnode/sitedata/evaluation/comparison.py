"""Compares the network's model with a model that a site trained alone, to tell whether joining the network helped.

Both models are scored on the same test samples, and their difference gets a 95 % confidence interval. The interval
covers the choice of test samples, but not the randomness of training.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Literal, Self

import numpy as np
from numpy.typing import ArrayLike, NDArray

from p2pnode.errors import ConfigError
from p2pnode.sitedata.evaluation import measures
from p2pnode.sitedata.evaluation.measures import Calibration, Estimate
from p2pnode.sitedata.wording import listed

type Measure = Literal["accuracy", "mean absolute error", "loss", "deviance", "C-index"]

REFERENCE = "a patient with the fill value of each number, and the first category of each other column"
"""This text describes the reference patient, who has the hazard ratio 1 in the predictions of a Cox model."""

_VISIBLE_AUC_GAIN = 0.01
"""A smaller gain of the AUC does not show a reader why a model is the better one."""

_Z = 1.959964


@dataclass(frozen=True, eq=False)
class Scores:
    """Holds one model's score on each test sample, from which two models can be compared sample by sample.

    Args:
        measure: the name of the measure that the mean of `values` gives.
        values: the score of each sample. For the accuracy it is 1 if the prediction is right and 0 if not. For an error
            or a loss it is that of the sample.
        labels: the true class of each sample, or None if the task has no classes.
        outputs: the model's predictions, as probabilities of shape (samples, classes) or numbers of shape (samples, 1).
            Only a model that was trained on tables has them.
        truth: the true class or number of each sample. It is given together with `outputs`.
        patients: a number for each sample that is equal for the samples of one patient, or None if all samples are
            independent.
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
    ) -> Scores:
        """Scores a table model's predictions against the truth.

        Outputs of shape (samples, 1) are numbers, and are scored by their absolute error. Outputs of shape (samples,
        classes) are probabilities, and are scored by whether the likeliest class is right.
        """
        if outputs.shape[1] == 1:
            return cls("mean absolute error", np.abs(outputs[:, 0] - truth), None, outputs, truth, patients)
        right = (outputs.argmax(1) == truth).astype(np.float64)
        return cls("accuracy", right, truth.astype(np.int64), outputs, truth, patients)

    @property
    def estimates(self) -> dict[str, Estimate]:
        """Returns the further measures of a table model by name: the AUC and the Brier score for classes, or R² for
        numbers.

        It leaves out any that these rows do not define, and all if the scores lack the model's outputs.
        """
        if (outputs := self.outputs) is None or (truth := self.truth) is None:
            return {}
        if outputs.shape[1] == 1:
            return {"R²": Estimate.mean(1 - (outputs[:, 0] - truth) ** 2 / truth.var())} if np.ptp(truth) else {}
        area, brier = measures.auc(outputs, truth), Estimate.mean(measures.brier_scores(outputs, truth))
        return {"Brier score": brier} if area is None else {"AUC": area, "Brier score": brier}

    @property
    def error(self) -> Estimate:
        """Returns the error of a table model, where lower is better: the Brier score for classes, and else the mean of
        the samples' errors.
        """
        return self.estimates.get("Brier score") or Estimate.mean(self.values)

    @property
    def guessing(self) -> float | None:
        """Returns the score of a trivial guess that uses no feature, or None if the scores do not include the model's
        outputs.

        The score is the accuracy of always guessing the commonest class, or the mean absolute error of guessing the
        median.
        """
        if self.outputs is None or (truth := self.truth) is None:
            return None
        if self.outputs.shape[1] == 1:
            return float(np.abs(truth - np.median(truth)).mean())
        return float(np.bincount(truth.astype(int)).max() / len(truth))

    def calibration(self, classes: tuple[str, ...]) -> Calibration | None:
        """Returns how well the model's predictions agree with the observed outcomes, or None if the scores do not
        include its outputs.

        Args:
            classes: the names of the target's classes. It is empty for a target of numbers.
        """
        if self.outputs is None or self.truth is None:
            return None
        return measures.calibration(self.outputs, self.truth, classes, self.patients)

    @classmethod
    def together(cls, sites: Sequence[Self]) -> Scores:
        """Pools the scores of a table model at several sites, and returns its scores on the test rows of all these
        sites.
        """
        outputs, truth = (np.concatenate([getattr(site, name) for site in sites]) for name in ("outputs", "truth"))
        return cls.of_outputs(outputs, truth, cls.patients_of(sites))

    @staticmethod
    def patients_of(sites: Sequence[Scores]) -> NDArray[np.float64] | None:
        """Returns the patient number of each test row of all these sites, or None if no site groups its rows by
        patient.

        The numbers are shifted for each site, because the same identifier at two sites stands for two different
        patients.
        """
        patients = [site.patients + 2 * i for i, site in enumerate(sites) if site.patients is not None]
        return np.concatenate(patients) if patients else None


@dataclass(frozen=True)
class Difference:
    """Holds one measure of two models on the same test samples: the model that a site trained alone, and the network's
    model.

    Args:
        samples: the number of test samples.
        alone: the measure of the model that the site trained alone.
        joined: the measure of the network's model.
        interval: the 95 % confidence interval of joined − alone. It is None if the samples are too few to give one.
    """

    samples: int
    alone: float
    joined: float
    interval: tuple[float, float] | None


@dataclass(frozen=True)
class Coefficient:
    """Describes one term of a linear model that was trained on tables.

    Args:
        term: the term's name for people, such as "intercept" or "age, per unit".
        of: the class whose log-odds the term adds to, or the target's name if the target has no classes.
        value: what the term adds to the predicted number, log-hazard, log-rate, or log-odds against the first class.
        odds_ratio, hazard_ratio, rate_ratio: `exp(value)`. Only the one that suits the kind of model is set, and the
            intercept has none. Nor has any term if the run had no estimates.
        column: the name of the term's column, or None for the intercept.
        clip: the bounds to which the model clips the column's numbers, in the column's unit. Only a term per unit has
            them.
        fill: the number that the model uses in place of a missing value. Only a term per unit has it.
        missing, zero: the texts that the schema lists as meaning a missing value, and as meaning 0. One term of each
            column has them. An empty cell is a missing value, unless `zero` contains "".
        undetermined: whether the data cannot tell the term's effect. `value` then only serves the predictions, and the
            term has no ratio.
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
    undetermined: bool = False


@dataclass(frozen=True)
class Models:
    """Compares a linear model with a multilayer perceptron (MLP) on the same test rows of a table.

    Args:
        measure: the name of the familiar measure that is shown, such as the AUC or R². It is the Brier score if that
            decides, and the AUC hardly favours the better model.
        linear: the linear model's value of this measure.
        mlp: the MLP's value of this measure.
        better: the model that is measurably better, or None if that is unclear. It is decided like the verdict of a
            `Comparison`.
    """

    measure: str
    linear: float
    mlp: float
    better: Literal["linear", "mlp"] | None

    @classmethod
    def of(cls, linear: Scores, mlp: Scores) -> Models:
        """Compares the scores that a linear model and an MLP have on the same test rows."""
        found = compare_scores(linear, mlp)
        ones, others = (scores.estimates or {scores.measure: Estimate.mean(scores.values)} for scores in (linear, mlp))
        name = next(iter(ones))
        if found.verdict != "unclear" and (brier := found.measures.get("Brier score")):
            sign = _sign("Brier score", brier)
            if sign and sign * (others[name].value - ones[name].value) < _VISIBLE_AUC_GAIN:
                name = "Brier score"
        better: dict[str, Literal["linear", "mlp"]] = {"helped": "mlp", "hurt": "linear"}
        return cls(name, ones[name].value, others[name].value, better.get(found.verdict))

    def advice(self, used: str, where: str) -> list[str]:
        """Returns a list with one sentence that recommends the other kind of model if that is measurably better, and
        else an empty list.

        Args:
            used: the kind of model that the network trains, "linear" or "mlp".
            where: the opening words of the sentence, which say on what data the models were compared.
        """
        if self.better in (None, used):
            return []
        winner = "the MLP beats the linear model" if self.better == "mlp" else "the linear model beats the MLP"
        return [
            f"{where}, {winner}: {self.measure} {self.mlp:.3f} for the MLP, {self.linear:.3f} for the linear model. "
            f"Remedy: create the network with --model {self.better}"
        ]


@dataclass(frozen=True)
class Comparison:
    """Holds the result of comparing the network's model with a model that a site trained alone, on the same test
    samples.

    Args:
        measure: the name of the main measure, such as the accuracy.
        verdict: whether joining the network "helped" or "hurt". It is "unclear" if the 95 % interval of the difference
            contains 0. For the classes of a table, the intervals of the AUC and the Brier score decide instead, and the
            verdict is also unclear if they disagree.
        summary: the verdict and its figures as a sentence.
        overall: both models' main measure on all test samples.
        classes: both models' recall for each class that occurs in the test samples.
        measures: both models' AUC and Brier score, or their R². This field and all later ones are filled only for
            tables.
        guessing: the score of a guess that uses no feature: the accuracy of always guessing the commonest class, the
            error of guessing the median, or the deviance of guessing the mean rate.
        calibration: how well the predictions of the network's model agree with the observed outcomes.
        coefficients: the terms of the network's model, if it is linear.
        models: a comparison of the linear model with the MLP. The kind that the network does not train was trained by
            this site alone.
        advice: sentences that say what to do about these results.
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
    """Compares the predictions of a model that you trained alone with those of the network's model.

    The result says whether joining the network helped, by a 95 % confidence interval of the difference in accuracy or
    in mean absolute error.

    Args:
        alone, joined: the predictions of your own model and of the network's model, one for each test sample, on the
            CPU.
        labels: the true classes as integers, or the true numbers of a regression as floats.
        classes: the names of the classes.

    Raises:
        ConfigError: if the lengths differ, or if a number is not finite.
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
    """Compares two models by their scores on the same test samples, and returns whether joining the network helped.

    Args:
        alone: the scores of the model that a site trained alone.
        joined: the scores of the network's model.
        classes: the names of the classes.

    Raises:
        ConfigError: if a score or an output is not finite.
    """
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
        by_class[name] = _difference(alone, joined, np.asarray(joined.labels == label))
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
    """Returns the format specification with which the named measure is printed, such as ".1%" for the accuracy."""
    return {"accuracy": ".1%", "AUC": ".3f", "Brier score": ".3f", "R²": ".3f", "C-index": ".3f"}.get(measure, ".4g")


def _figures(measure: str, difference: Difference) -> str:
    form = format_of(measure)
    return f"{measure} {difference.joined:{form}} joined, {difference.alone:{form}} alone"


def _sign(measure: str, difference: Difference) -> int:
    """Returns 1 if the network's model is measurably better by this measure, and −1 if the model that was trained alone
    is.

    It returns 0 if the confidence interval of their difference contains 0, or if there is no interval.
    """
    low, high = difference.interval or (0, 0)
    return 0 if low <= 0 <= high else 1 if (low > 0) == (measure in ("accuracy", "AUC", "C-index")) else -1


def _difference(alone: Scores, joined: Scores, rows: NDArray[np.bool_]) -> Difference:
    """Returns both models' mean score on the selected test rows, with the paired 95 % confidence interval of joined −
    alone.
    """
    gains, n = joined.values[rows] - alone.values[rows], int(rows.sum())
    interval = None
    if joined.measure != "accuracy" or joined.patients is not None:
        interval = Estimate.mean(gains).interval(None if joined.patients is None else joined.patients[rows])
    if joined.measure == "accuracy":
        # This is Wald's interval for paired proportions, with half a sample added to each of the four outcomes
        # (Agresti–Min).
        won, lost, total = int((gains > 0).sum()) + 0.5, int((gains < 0).sum()) + 0.5, n + 2
        middle, half = (won - lost) / total, _Z * math.sqrt(won + lost - (won - lost) ** 2 / total) / total
        # The rows of one patient are not independent, so the interval over patients may widen the result.
        ends = middle - half, middle + half, *(interval or ())
        interval = max(-1.0, min(ends)), min(1.0, max(ends))
    return Difference(n, float(alone.values[rows].mean()), float(joined.values[rows].mean()), interval)
