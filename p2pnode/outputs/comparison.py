"""The types of a result's comparison with training alone, and of its calibration and ROC curves."""

from typing import Literal, TypedDict


class AgreementJson(TypedDict):
    """`p2pnode.sitedata.evaluation.measures.Agreement` as JSON."""

    samples: int
    predicted: float
    observed: float


class CalibrationJson(TypedDict):
    """`p2pnode.sitedata.evaluation.measures.Calibration` as JSON."""

    of: str
    overall: AgreementJson
    biased: bool
    slope: float | None
    groups: list[AgreementJson]


class CutOffJson(TypedDict):
    """`p2pnode.sitedata.evaluation.roc.CutOff` as JSON."""

    risk: float
    sensitivity: float
    sensitivity_interval: list[float]
    specificity: float
    specificity_interval: list[float]


class RocJson(TypedDict):
    """`p2pnode.sitedata.evaluation.roc.Roc` as JSON."""

    of: str
    samples: int
    cases: int
    auc: float
    interval: list[float] | None
    points: list[list[float]]
    cut_offs: list[CutOffJson]


class DifferenceJson(TypedDict):
    """`p2pnode.sitedata.evaluation.comparison.Difference` as JSON."""

    samples: int
    alone: float
    joined: float
    interval: list[float] | None


class CoefficientJson(TypedDict):
    """`p2pnode.sitedata.evaluation.comparison.Coefficient` as JSON."""

    term: str
    of: str
    value: float
    odds_ratio: float | None
    column: str | None
    clip: list[float] | None
    fill: float | None
    missing: list[str]
    zero: list[str]
    hazard_ratio: float | None
    rate_ratio: float | None
    undetermined: bool


class ModelsJson(TypedDict):
    """`p2pnode.sitedata.evaluation.comparison.Models` as JSON."""

    measure: str
    linear: float
    mlp: float
    better: Literal["linear", "mlp"] | None


class ComparisonJson(TypedDict):
    """`p2pnode.sitedata.evaluation.comparison.Comparison` as JSON."""

    measure: Literal["accuracy", "mean absolute error", "loss", "deviance", "C-index"]
    verdict: Literal["helped", "hurt", "unclear"]
    summary: str
    overall: DifferenceJson
    classes: dict[str, DifferenceJson]
    measures: dict[str, DifferenceJson]
    guessing: float | None
    calibration: CalibrationJson | None
    coefficients: list[CoefficientJson]
    models: ModelsJson | None
    advice: list[str]
