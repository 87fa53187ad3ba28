"""Computes how good predicted probabilities and numbers are: the AUC, the Brier score, R² and the calibration.

An `Estimate` carries each test row's influence on its value. So the difference of two models gets a paired confidence
interval, which for the AUC is DeLong's (Biometrics 44, 1988), and the rows of one patient can count as one observation.
"""

import math
from dataclasses import dataclass

import numpy as np

from p2pnode.sitedata.statistics import Numbers

_CLASS_ROWS_MIN = 5
"""Each class needs at least this many test rows. With fewer, the AUC gets no confidence interval, and the calibration
gets no slope.
"""

_GROUPS_MAX, _GROUP_ROWS = 10, 20
_LOGIT_MAX = 12.0

_CONFIDENCE = "the chance that the predicted class is right"
_TARGET = "the target"


@dataclass(frozen=True, eq=False)
class Estimate:
    """Holds the value of a measure on test rows, together with what is needed for its confidence interval.

    Args:
        value: the value of the measure.
        influence: each row's contribution to the sampling error, which is about the mean of these numbers. It is None
            if it is unknown.
    """

    value: float
    influence: Numbers | None

    @classmethod
    def mean(cls, values: Numbers) -> Estimate:
        """Returns the estimate of the mean of these values, of which there is one for each test row."""
        return cls(float(values.mean()), values - values.mean())

    def __sub__(self, other: Estimate) -> Estimate:
        """Returns the paired difference of two estimates that were computed on the same test rows."""
        if self.influence is None or other.influence is None:
            return Estimate(self.value - other.value, None)
        return Estimate(self.value - other.value, self.influence - other.influence)

    def interval(self, patients: Numbers | None = None) -> tuple[float, float] | None:
        """Returns the 95 % confidence interval of the value, by Student's t-distribution.

        It returns None if the rows' influence is unknown, or if there is only one row or one patient.

        Args:
            patients: a number for each row that is equal for the rows of one patient. These rows then count as one
                observation.
        """
        from scipy.special import stdtrit

        if (found := self._spread(patients)) is None:
            return None
        observations, spread, rows = found
        half = float(stdtrit(observations - 1, 0.975) * spread / rows)
        return self.value - half, self.value + half

    def standard_error(self, patients: Numbers | None = None) -> float | None:
        """Returns the standard error of the value, or None if it has no `interval`, which explains `patients`."""
        found = self._spread(patients)
        return None if found is None else found[1] / found[2]

    def _spread(self, patients: Numbers | None) -> tuple[int, float, int] | None:
        """Returns the number of observations, the standard error of the sum of the influences, and the rows' number."""
        if self.influence is None:
            return None
        sums = self.influence
        if patients is not None:
            sums = np.asarray(np.bincount(np.unique(patients, return_inverse=True)[1], self.influence), float)
        if (count := len(sums)) < 2:
            return None
        return count, math.sqrt(count / (count - 1) * (sums**2).sum()), len(self.influence)


def wilson(share: float, samples: int) -> tuple[float, float]:
    """Returns Wilson's 95 % confidence interval of a share of so many independent samples."""
    weight = 1.959964**2 / samples
    half = (weight * share * (1 - share) + weight**2 / 4) ** 0.5
    return max(0.0, (share + weight / 2 - half) / (1 + weight)), min(1.0, (share + weight / 2 + half) / (1 + weight))


def ranks(values: Numbers) -> Numbers:
    """Returns the mid-rank of each value: the number of smaller values, plus half the number of equal values, including
    itself.
    """
    _, places, counts = np.unique(values, return_inverse=True, return_counts=True)
    return np.asarray((np.cumsum(counts) - counts / 2)[places])


def auc(risks: Numbers, labels: Numbers) -> Estimate | None:
    """Returns the area under the ROC curve (AUC), or None if all rows are of one class.

    With more than two classes, it is the mean of the one-against-the-rest AUCs of the classes that occur.

    Args:
        risks: the predicted probabilities, of shape (rows, classes).
        labels: the index of each row's true class.
    """
    present, counts = np.unique(labels, return_counts=True)
    if len(present) < 2:
        return None
    judged = present[1:] if risks.shape[1] == 2 else present
    value, influence = 0.0, np.zeros(len(labels))
    for label in judged:
        risk, ill = risks[:, int(label)], labels == label
        overall = ranks(risk)
        above = (overall[ill] - ranks(risk[ill])) / (~ill).sum()
        below = 1 - (overall[~ill] - ranks(risk[~ill])) / ill.sum()
        value += above.mean()
        influence[ill] += (above - above.mean()) / ill.mean()
        influence[~ill] += (below - below.mean()) / (~ill).mean()
    return Estimate(float(value / len(judged)), influence / len(judged) if counts.min() >= _CLASS_ROWS_MIN else None)


def brier_scores(risks: Numbers, labels: Numbers) -> Numbers:
    """Returns each row's Brier score for probabilities of shape (rows, classes), from 0 for the best to 1.

    It is half the squared error, summed over the classes. It punishes bad ranking and bad calibration alike.
    """
    return np.asarray(((risks**2).sum(1) - 2 * risks[np.arange(len(labels)), labels.astype(int)] + 1) / 2)


@dataclass(frozen=True)
class Agreement:
    """Compares the predictions for a group of test rows with their observed outcomes.

    Args:
        samples: the number of rows in the group.
        predicted: their mean prediction.
        observed: their mean outcome.
    """

    samples: int
    predicted: float
    observed: float


@dataclass(frozen=True)
class Calibration:
    """Describes how well a model's predictions agree with the observed outcomes, and so whether they can be taken at
    face value.

    Args:
        of: a phrase that names what is predicted, such as "the risk of 'ill'".
        overall: the mean prediction and the mean outcome of all test rows.
        biased: whether the predictions are too high or too low on average. The 95 % interval of observed − predicted
            must exclude 0. The difference must also reach a tenth of the rarer outcome's share, of the mean count, or
            of the standard deviation of any other target.
        slope: the slope of a regression of the outcome on the predicted log-odds or number, or None if it cannot be
            estimated. A slope of 1 is ideal, and one below 1 means that the predictions are too extreme.
        groups: the same means for groups of rows of about equal size, from the lowest predictions to the highest.
    """

    of: str
    overall: Agreement
    biased: bool
    slope: float | None
    groups: tuple[Agreement, ...]


def calibration(
    outputs: Numbers,
    truth: Numbers,
    classes: tuple[str, ...],
    patients: Numbers | None = None,
    *,
    of_counts: bool = False,
) -> Calibration:
    """Measures how well a model's predictions agree with the observed outcomes, overall and in up to ten groups of
    rows.

    With two classes, it judges the probability of the second class. With more, it judges the probability of the
    likeliest class. Without classes, it judges the predicted number.

    Args:
        outputs: the predicted probabilities of shape (rows, classes), or numbers of shape (rows, 1).
        truth: the index of each row's true class, or its true number.
        classes: the names of the classes. It is empty for a target of numbers.
        patients: a number for each row that is equal for the rows of one patient, or None if all rows are independent.
        of_counts: whether the numbers are the counts of a Poisson model.
    """
    if not classes:
        what, predicted, observed = _TARGET, outputs[:, 0], truth
    elif len(classes) == 2:
        what, predicted, observed = f"the risk of {classes[1]!r}", outputs[:, 1], (truth == 1).astype(float)
    else:
        what, predicted = _CONFIDENCE, outputs.max(1)
        observed = (outputs.argmax(1) == truth).astype(float)

    def agreement(rows: np.ndarray) -> Agreement:
        return Agreement(len(rows), float(predicted[rows].mean()), float(observed[rows].mean()))

    count = min(_GROUPS_MAX, max(1, len(truth) // _GROUP_ROWS))
    # Equal predictions have equal ranks, so they stay in one group.
    group = (ranks(predicted) * count / len(truth)).astype(int)
    error = Estimate.mean(observed - predicted)
    low, high = error.interval(patients) or (0, 0)
    usual = observed.std()
    # If all rows have the same outcome, their own spread says nothing. So the interval is widened to at least the
    # spread that the predictions imply.
    if classes or of_counts:
        spread = 1.96 * math.sqrt((predicted * (1 - predicted) if classes else predicted).sum()) / len(truth)
        low, high = min(low, error.value - spread), max(high, error.value + spread)
        usual = min(observed.mean(), 1 - observed.mean()) if classes else observed.mean()
    return Calibration(
        what,
        agreement(np.arange(len(truth))),
        bool(low * high > 0 and abs(error.value) >= usual / 10),
        _logistic_slope(predicted, observed) if classes else _linear_slope(predicted, observed),
        tuple(agreement(np.flatnonzero(group == one)) for one in np.unique(group)),
    )


def number_format(of: str) -> str:
    """Returns the format specification for printing the means of a `Calibration` whose field `of` has this value.

    Probabilities are printed in percent, and other numbers with four significant digits.
    """
    return ".4g" if of == _TARGET else ".1%"


def remedy(of: str) -> str:
    """Returns the advice, beginning with "Remedy:", for a biased `Calibration` whose field `of` has this value.

    The advice is to use `--calibrate`, unless the bias is in the confidence of the likeliest class. That option only
    shifts the shares of the classes, which does not correct a wrong confidence.
    """
    if of == _CONFIDENCE:
        return "Remedy: use the predicted classes, but do not take their probabilities at face value"
    return "Remedy: adjust it to a site's patients by `p2pnode predict --calibrate TABLE`"


def _linear_slope(predicted: Numbers, observed: Numbers) -> float | None:
    """Returns the least-squares slope of the observed numbers on the predicted ones, or None if the predictions are
    constant.
    """
    return float(np.cov(predicted, observed)[0, 1] / predicted.var(ddof=1)) if np.ptp(predicted) else None


def _logistic_slope(risks: Numbers, observed: Numbers) -> float | None:
    """Returns the calibration slope: the slope of a logistic regression of the 0/1 outcomes on the predicted log-odds.

    It is fitted by Newton's method. The result is None if an outcome has too few rows, if the fit does not converge, or
    if a threshold separates the outcomes, in which case no finite slope exists.
    """
    with np.errstate(divide="ignore"):
        logits = (np.log(risks) - np.log1p(-risks)).clip(-_LOGIT_MAX, _LOGIT_MAX)
    ill, well = logits[observed == 1], logits[observed == 0]
    if min(len(ill), len(well)) < _CLASS_ROWS_MIN or ill.min() >= well.max() or well.min() >= ill.max():
        return None
    inputs, fit = np.column_stack([np.ones(len(logits)), logits]), np.zeros(2)
    for _ in range(50):
        fitted = (1 + np.tanh(inputs @ fit / 2)) / 2
        curvature = inputs.T * (fitted * (1 - fitted)) @ inputs
        fit += (step := np.linalg.lstsq(curvature, inputs.T @ (observed - fitted))[0])
        if np.abs(step).max() < 1e-8:
            return float(fit[1])
    return None
