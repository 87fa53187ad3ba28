"""Measures how well predicted risks tell a class from the others: the ROC curve, sensitivity and specificity."""

from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from p2pnode.sitedata.evaluation.comparison import Scores
from p2pnode.sitedata.evaluation.measures import Estimate, auc, wilson
from p2pnode.sitedata.statistics import Numbers

CLASSES_MAX = 10
"""A target with more classes gets no curves."""

POINTS_MAX = 101


@dataclass(frozen=True)
class CutOff:
    """Holds the test's quality if each row with at least a certain risk counts as positive.

    Args:
        risk: that risk.
        sensitivity: the share of the class's rows that are positive.
        sensitivity_interval, specificity_interval: the 95 % confidence interval, by Wilson's method. Several rows of
            one patient may widen it.
        specificity: the share of all other rows that are negative.
    """

    risk: float
    sensitivity: float
    sensitivity_interval: tuple[float, float]
    specificity: float
    specificity_interval: tuple[float, float]


@dataclass(frozen=True)
class Roc:
    """Holds the ROC curve of one class against all others, on test rows.

    Args:
        of: the class.
        samples: the number of test rows.
        cases: the number of these rows that have the class.
        auc: the area under the curve.
        interval: its 95 % confidence interval, from DeLong's standard error on the logit scale. It is None for a
            perfect score, and with fewer than five rows of the class or of the others.
        points: up to 101 points of the curve, each with 1 − specificity and the sensitivity.
        cut_offs: the test at a risk of 0.5, and at the mean predicted risk, which suits a rare class better.
    """

    of: str
    samples: int
    cases: int
    auc: float
    interval: tuple[float, float] | None
    points: tuple[tuple[float, float], ...]
    cut_offs: tuple[CutOff, ...]


def curves(scores: Scores, classes: tuple[str, ...]) -> tuple[Roc, ...]:
    """Returns the curve of the second of two classes, or that of each of more classes.

    A class has none if no row or each row has it. A model that has diverged has none at all.
    """
    from p2pnode.sitedata.evaluation.pooling import interval_of  # it loads scipy

    if scores.outputs is None or len(classes) > CLASSES_MAX or not np.isfinite(scores.outputs).all():
        return ()
    found = []
    for index in range(len(classes) == 2, len(classes)):
        risks, is_case = scores.outputs[:, index], np.asarray(scores.truth == index)
        if (area := auc(np.column_stack([1 - risks, risks]), is_case.astype(float))) is None:
            continue
        found.append(
            Roc(
                classes[index],
                len(risks),
                int(is_case.sum()),
                area.value,
                interval_of(area, "AUC", scores.patients),
                _points(risks, is_case),
                tuple(_cut_off(risk, risks, is_case, scores.patients) for risk in (0.5, float(risks.mean()))),
            )
        )
    return tuple(found)


def _points(risks: Numbers, is_case: NDArray[np.bool_]) -> tuple[tuple[float, float], ...]:
    """Rows with equal risks make one diagonal step. A long curve keeps points at equal distances along it."""
    places = np.unique(-risks, return_inverse=True)[1]
    rates = [np.cumsum([0, *np.bincount(places, rows)]) / rows.sum() for rows in (~is_case, is_case)]
    points = np.column_stack(rates)
    if len(points) > POINTS_MAX:
        points = points[np.unique(np.searchsorted(points.sum(1), np.linspace(0, 2, POINTS_MAX)))]
    return tuple((x, y) for x, y in points.round(4).tolist())


def _cut_off(risk: float, risks: Numbers, is_case: NDArray[np.bool_], patients: Numbers | None) -> CutOff:
    is_right = (risks >= risk) == is_case
    cases, others = (
        _share(is_right[rows], None if patients is None else patients[rows]) for rows in (is_case, ~is_case)
    )
    return CutOff(risk, *cases, *others)


def _share(is_right: NDArray[np.bool_], patients: Numbers | None) -> tuple[float, tuple[float, float]]:
    share = float(is_right.mean())
    ends = [*wilson(share, len(is_right))]
    if patients is not None:
        ends += Estimate.mean(is_right.astype(float)).interval(patients) or ()
    return share, (max(0.0, min(ends)), min(1.0, max(ends)))
