"""The types of a study's estimates, which `p2pnode estimates --json` prints and the report shows."""

import math
from typing import Literal, NotRequired, TypedDict

from p2pnode.outputs.study import GroupJson

MOVE_MIN = 4
"""A site is named if its absence moves an estimate by more than so many standard errors."""


class EstimateJson(TypedDict):
    """The estimate of one term in one fit, in the column's own unit. It has no numbers if it states a `gap`."""

    estimate: float | None
    """What the term adds to the target, or to the logarithm of the odds, the rate or the hazard."""
    standard_error: float | None
    """The standard error of `estimate`."""
    interval: list[float] | None
    """The two ends of the 95 % confidence interval of `estimate`."""
    ratio: float | None
    """The odds, rate or hazard ratio, which is exp(`estimate`). A linear regression has none."""
    ratio_interval: list[float] | None
    """The two ends of the 95 % confidence interval of `ratio`."""
    p_value: float | None
    """The two-sided p-value of Wald's test that `estimate` is 0."""
    gap: Literal["no contrast", "collinear", "separation", "no fit"] | None
    """Why there is no estimate. With `no contrast`, the term is constant within each site. With `collinear`, it follows
    from other terms and the sites. With `separation`, its estimate is infinite. With `no fit`, the fit has not
    converged, has no rows, or is spoilt by extreme outliers."""


class TermJson(EstimateJson):
    """One term of the regression, with its pooled estimate, which is adjusted for all other terms and for the site."""

    term: str
    """The term's name, such as `age, per unit` or `smoker = never, against current`."""
    column: str
    """The name of the term's column."""
    of: str
    """The class whose odds against the first class the term changes, or the target's name if it has no classes."""
    holds: bool
    """Whether the finding holds without any one site: the interval excludes 0 on the same side in the pooled fit, and
    in every fit that lacks one site. One lying site cannot make this true."""
    without: dict[str, EstimateJson]
    """The term's estimate in each fit that lacks one site, by that site's name."""
    safe_interval: list[float] | None
    """The two ends of the shortest interval that contains the intervals of all fits that lack one site. If at most one
    site lies, it contains that of the honest sites. There is none if one of these fits has no estimate."""
    safe_ratio_interval: list[float] | None
    """The two ends of `safe_interval` as ratios. A linear regression has none."""
    moves_without: list[str]
    """The sites without which the estimate moves by more than 4 standard errors of the fit without that site."""


class FitJson(TypedDict):
    """One fit of the regression: the pooled one, or one that lacks a site."""

    without: str | None
    """The site that the fit lacks on purpose. The pooled fit has none."""
    converged: bool
    """Whether the fit has reached its estimate. Otherwise it has no numbers, no sites and no rows."""
    rounds: int
    """The number of rounds that it has taken."""
    sites: list[str]
    """The sites whose rows it has."""
    rows: int
    """The number of these rows."""
    errors: Literal["model", "sandwich", "cluster"]
    """The kind of its standard errors. `sandwich` errors allow for counts that vary more than a Poisson model expects,
    and `cluster` errors for several rows of one patient."""


class SiteRowsJson(GroupJson):
    """The rows that one site, or all sites together, have in the pooled fit. Each site states its own figures."""

    withheld: int
    """The number of further rows that were kept out of all fits, because their sums would reveal single patients."""
    incomplete: int
    """The number of further rows that no fit has, because one of their cells is empty."""
    in_doubt: int
    """The number of further rows that no fit has, because their owner has not answered a doubt about the table."""
    patients: int
    """The number of patients. Without a `group` in the schema, each row is one."""
    events: int | None
    """The number of events: the rows beyond the first class, the ends by an event, or the sum of the counts. A linear
    regression has none."""
    time_at_risk: float | None
    """The sum of the times of a Cox model, or of the exposures of a Poisson model."""


class EstimatesJson(TypedDict):
    """The estimates of a study. All honest sites have the same ones."""

    network: str
    """The hash of the network that has signed them."""
    signers: list[str]
    """The members whose signatures this site holds."""
    regression: Literal["linear", "logistic", "multinomial", "poisson", "cox"]
    """The kind of the regression. Each site has its own intercept, or its own baseline hazard."""
    terms: list[TermJson]
    """The terms, in the order of the schema's columns."""
    fits: list[FitJson]
    """The pooled fit, and then the fit without each site."""
    sites: list[SiteRowsJson]
    """The rows of each site that has answered for the pooled fit, and last those of all sites."""
    notes: list[str]
    """What a reader must know, such as terms without an estimate, withheld rows, and sites that are missing."""
    failure: NotRequired[str]
    """The cause and the remedy, if the run has failed."""


def side_of(estimate: EstimateJson) -> int:
    """Returns 1 if the interval lies above 0, −1 if it lies below, and else 0."""
    low, high = estimate["interval"] or (0, 0)
    return (low > 0) - (high < 0)


def move_of(pooled: EstimateJson, without: EstimateJson) -> float:
    """Returns how far the absence of a site moves an estimate, in the standard errors of the fit without that site.

    The site can inflate the errors of any other fit, and would hide behind them. Without both estimates, it is 0.
    """
    if pooled["estimate"] is None or without["estimate"] is None or pooled["estimate"] == without["estimate"]:
        return 0.0
    error = without["standard_error"]
    return abs(pooled["estimate"] - without["estimate"]) / error if error else math.inf
