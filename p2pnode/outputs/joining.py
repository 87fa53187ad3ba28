"""The types of the answer to "was it worth joining?", in a testnet's summary and in a site's report."""

from collections.abc import Sequence
from typing import NotRequired, TypedDict

from p2pnode.outputs.comparison import CalibrationJson, ComparisonJson, ModelsJson, RocJson
from p2pnode.outputs.result import SamplesJson


class PooledAtSiteJson(TypedDict):
    """The figures of one site that need the data of all sites. Only a testnet has them."""

    pooled: NotRequired[float | None]
    """The main measure of a model of the pooled data, on this site's test data; null if that model diverged."""
    pooled_measures: NotRequired[dict[str, float]]
    """That model's further measures there, such as the AUC. Only tables have them."""
    alone_on_all: NotRequired[float]
    """The main measure of the model that this site trained alone, on all sites' test rows. Only tables have it."""


class JoinedSiteJson(PooledAtSiteJson):
    """One site's comparison with training alone."""

    name: str
    """The site's name."""
    table: NotRequired[str | None]
    """The name of its table's file; null without a table. A site's report leaves it out."""
    samples: SamplesJson | None
    """The sizes of its data."""
    data_notes: list[str]
    """Its warnings about its data."""
    comparison: ComparisonJson
    """The final model beside the one that the site trained alone, as in its result."""


class MeasureOnAllRowsJson(TypedDict):
    """One measure on the test rows of all sites."""

    joined: float
    """Its value for the network's model."""
    interval: Sequence[float] | None
    """The 95 % confidence interval of `joined`; null without a standard error."""
    pooled: float | None
    """Its value for the model of the pooled data; null if that model diverged."""
    alone: list[float]
    """Its value for each site's own model, in the order of `sites`."""


class AllRowsJson(TypedDict):
    """The models of a network of tables, on the test rows of all sites."""

    samples: int
    """The number of these rows."""
    joined: float
    """The main measure of the network's model."""
    interval: Sequence[float] | None
    """The 95 % confidence interval of `joined`; null without a standard error."""
    pooled: float | None
    """The main measure of the model of the pooled data; null if that model diverged."""
    measures: dict[str, MeasureOnAllRowsJson]
    """The further measures by name: the AUC and the Brier score, or R²."""
    guessing: float | None
    """The main measure of a guess that uses no feature; null for a Cox model."""
    calibration: CalibrationJson | None
    """The calibration of the network's model; null for a Cox model."""
    roc: list[RocJson]
    """The ROC curves of the network's model, if the target has classes."""
    models: ModelsJson | None
    """The linear model beside the MLP, both trained on the pooled data; null if one of them is missing."""
    advice: list[str]
    """What to do about these results."""


class JoiningJson(TypedDict):
    """[Whether it was worth joining](results.md#was-it-worth-joining)."""

    measure: str
    """The name of the main measure, such as `accuracy`."""
    sites: list[JoinedSiteJson]
    """The sites that have compared the final model with their own."""
    all: AllRowsJson | None
    """The figures on the test rows of all sites; null except in a testnet of tables."""
