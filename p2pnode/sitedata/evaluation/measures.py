"""Measures of predicted risks and numbers: AUC, Brier score, R² and calibration.

An `Estimate` carries each test row's influence on it. So the difference of two models gets a paired interval, which
for the AUC is DeLong's (Biometrics 44, 1988), and the rows of one patient can count as one observation.
"""

import math
from dataclasses import dataclass

import numpy as np

from p2pnode.sitedata.statistics import Numbers

_CLASS_ROWS_MIN = 5
"""With fewer test rows of a class, an AUC has no interval."""

_GROUPS_MAX, _GROUP_ROWS = 10, 20
_LOGIT_MAX = 12.0

_CONFIDENCE = "the chance that the predicted class is right"
_TARGET = "the target"


@dataclass(frozen=True, eq=False)
class Estimate:
    """A measure on test rows. Its error is about the mean of `influence`; None if that is unknown."""

    value: float
    influence: Numbers | None

    @classmethod
    def mean(cls, values: Numbers) -> "Estimate":
        return cls(float(values.mean()), values - values.mean())

    def __sub__(self, other: "Estimate") -> "Estimate":
        if self.influence is None or other.influence is None:
            return Estimate(self.value - other.value, None)
        return Estimate(self.value - other.value, self.influence - other.influence)

    def interval(self, patients: Numbers | None = None) -> tuple[float, float] | None:
        """At 95 %; None for a single row or patient."""
        from scipy.special import stdtrit

        if self.influence is None:
            return None
        sums = self.influence
        if patients is not None:
            sums = np.asarray(np.bincount(np.unique(patients, return_inverse=True)[1], self.influence), float)
        if (count := len(sums)) < 2:
            return None
        half = float(stdtrit(count - 1, 0.975) * math.sqrt(count / (count - 1) * (sums**2).sum()) / len(self.influence))
        return self.value - half, self.value + half


def ranks(values: Numbers) -> Numbers:
    """For each value how many are smaller, with equal ones as halves."""
    _, places, counts = np.unique(values, return_inverse=True, return_counts=True)
    return np.asarray((np.cumsum(counts) - counts / 2)[places])


def auc(risks: Numbers, labels: Numbers) -> Estimate | None:
    """The area under the ROC curve of (rows, classes) risks; None if the rows are of one class.

    With more than two classes it is the mean over those present, each against the rest.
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


def brier(risks: Numbers, labels: Numbers) -> Estimate:
    """The mean squared error of the risks, from 0 to 1. It punishes bad ranking and bad calibration alike."""
    return Estimate.mean(((risks**2).sum(1) - 2 * risks[np.arange(len(labels)), labels.astype(int)] + 1) / 2)


def explained(predicted: Numbers, truth: Numbers) -> Estimate | None:
    """R²; None if the truth is constant."""
    return Estimate.mean(1 - (predicted - truth) ** 2 / truth.var()) if np.ptp(truth) else None


def of_outputs(outputs: Numbers, truth: Numbers) -> dict[str, Estimate]:
    """The measures of (rows, classes) risks or (rows, 1) numbers by name, as far as they exist."""
    if outputs.shape[1] == 1:
        found = {"R²": explained(outputs[:, 0], truth)}
    else:
        found = {"AUC": auc(outputs, truth), "Brier score": brier(outputs, truth)}
    return {name: estimate for name, estimate in found.items() if estimate is not None}


def guessing(outputs: Numbers, truth: Numbers) -> float:
    """The accuracy of always guessing the commonest class, or the mean absolute error of guessing the median."""
    if outputs.shape[1] == 1:
        return float(np.abs(truth - np.median(truth)).mean())
    return float(np.bincount(truth.astype(int)).max() / len(truth))


@dataclass(frozen=True)
class Agreement:
    """The mean prediction for some test rows, beside what was observed."""

    samples: int
    predicted: float
    observed: float


@dataclass(frozen=True)
class Calibration:
    """Whether the predictions can be taken at face value.

    Args:
        of: what is predicted.
        biased: whether the 95 % interval of observed − predicted excludes 0, and they differ by a tenth or more: of the
            rarer outcome's share, of the mean count, or of another target's deviation.
        slope: of the outcome on the predicted log-odds or number. 1 is right; below 1 the predictions are too extreme.
        groups: of about equal size, from the lowest prediction to the highest.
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
    """Of the second of two classes, of the likeliest of more, or of a number."""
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
    group = (ranks(predicted) * count / len(truth)).astype(int)  # equal predictions stay together
    error = Estimate.mean(observed - predicted)
    low, high = error.interval(patients) or (0, 0)
    usual = observed.std()
    if classes or of_counts:  # rows of one outcome have no spread of their own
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
    """Returns the format of the means of a `Calibration`: shares are in percent."""
    return ".4g" if of == _TARGET else ".1%"


def remedy(of: str) -> str:
    """For a biased `Calibration`. `--calibrate` shifts the shares of the classes, which mends no wrong confidence."""
    if of == _CONFIDENCE:
        return "Remedy: use the predicted classes, but do not take their probabilities at face value"
    return "Remedy: adjust it to a site's patients by `p2pnode predict --calibrate TABLE`"


def _linear_slope(predicted: Numbers, observed: Numbers) -> float | None:
    return float(np.cov(predicted, observed)[0, 1] / predicted.var(ddof=1)) if np.ptp(predicted) else None


def _logistic_slope(risks: Numbers, observed: Numbers) -> float | None:
    """By Newton's method. None if a threshold separates the outcomes: then there is no finite one."""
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
