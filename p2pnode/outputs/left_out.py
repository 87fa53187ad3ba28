"""The types of a report's figures on the runs that each leave one site out."""

from collections.abc import Sequence
from typing import Annotated, TypedDict


class OverSitesJson(TypedDict):
    """`p2pnode.sitedata.evaluation.pooling.Summary` as JSON."""

    value: float | None
    interval: Sequence[float] | None
    method: str
    sites: int
    needed: int


class RunStateJson(TypedDict):
    """How far a run has got here."""

    run: int | None
    """The run's number in the home; null if the home does not have it."""
    state: str
    """`finished`, `failed`, `unfinished`, `not begun`, `missed` or `deleted`."""


class ValidationJson(TypedDict):
    """How the model without a site does at that site."""

    value: float | None
    """The site's value of `measure`; null if it has none that is usable."""
    interval: Sequence[float] | None
    """The 95 % confidence interval of that value; null without a standard error."""
    samples: int | None
    """The number of scored samples; null if the site does not state it."""
    data: str | None
    """[The rows that the site scored](sets.md#a-site-that-did-not-train-the-model), such as `all` or `test`."""
    held_out: bool
    """False if the site has scored its training data in place of test data."""
    metrics: dict[str, float | None]
    """All of the site's measures, by name."""
    shared: bool
    """Whether the peers have received this score."""


_With = TypedDict("_With", {"with": Annotated[float, "The score in the main run."]})


class ChangeJson(_With):
    """How one site's score changes from the run without another site to the main run."""

    without: float
    """The score in the run without the other site, on the same test data."""
    change: float
    """`with` minus `without`."""
    samples: int | None
    """The number of these test samples; null if the site does not state it."""
    held_out: bool
    """False if the samples are training data."""
    shared: bool
    """Whether the peers have received both scores."""


class AddsJson(TypedDict):
    """What a site adds for the others, measured by `compared_by`."""

    summary: OverSitesJson
    """The summary of the changes at the other sites."""
    sites: dict[str, ChangeJson]
    """The change at each other site that has comparable scores of both runs."""


class LeftOutSiteJson(RunStateJson):
    """The run without one site."""

    name: str
    """The name of that site."""
    validation: ValidationJson | None
    """Its score of this run's model; null if none has come."""
    adds: AddsJson
    """What it adds for the others."""


class LeftOutJson(TypedDict):
    """[What the runs that each leave a site out say](sets.md#a-site-that-did-not-train-the-model) about each site."""

    f: int
    """The number of sites whose claims may be false."""
    shared: bool
    """Whether the sites share scores at all."""
    complete: bool
    """Whether all runs have finished here."""
    main: RunStateJson
    """The main run."""
    given_start: bool
    """Whether the founder's code made the initial weights, which may then be trained ones."""
    measure: str
    """The measure of each site's validation."""
    pooled: OverSitesJson
    """The summary of this measure over the sites."""
    compared_by: str
    """The measure of what a site adds."""
    higher_is_better: bool | None
    """The direction of that measure; null if it is unknown."""
    sites: list[LeftOutSiteJson]
    """The runs without a site, in their order."""
