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


ModelKind = Literal["alone", "joint", "tuned"]

OWN_VERDICTS = "worse than alone", "better at home"
"""These kinds of verdicts say that the joint model does not suit a site, and which model it should take."""


class CandidateJson(TypedDict):
    """One model that a site can take, with its score on the site's held-out data."""

    model: ModelKind
    """`joint` is the network's model, `tuned` is that after a short training at home, and `alone` owes it nothing."""
    steps: int | None
    """The optimizer steps that it has taken at home; null for the joint model, and for Newton's method."""
    score: float | None
    """Its score; null if that is not finite."""
    interval: list[float] | None
    """The 95 % confidence interval of the score; null if the scores give none."""
    digest: str | None
    """The BLAKE3 hash of its file in the home, in hexadecimal; null for the joint model."""


class ChoiceJson(TypedDict):
    """[The models that a site can take](results.md#was-it-worth-joining), and the one that it should."""

    measure: str
    """The measure of the scores, such as `accuracy`, `Brier score` or `loss`."""
    samples: int | None
    """The number of held-out samples; null if a script does not state it."""
    models: list[CandidateJson]
    """The joint model, and the site's own ones."""
    take: ModelKind
    """The model that the site should take."""
    summary: str
    """The advice and its figures, in words."""
