"""The types of what a node concludes from its latest steps. Its status and its history both have these keys."""

from typing import TypedDict


class TopJson(TypedDict):
    """`p2pnode.monitoring.goodhart.Top` as JSON."""

    fraction: float
    pairs: int
    correlation: float | None
    goal: float


class GoodhartJson(TypedDict):
    """`p2pnode.monitoring.goodhart.Goodhart` as JSON."""

    verdict: str
    pairs: int
    tops: list[TopJson]
    tail_index: float | None


class LimitJson(TypedDict):
    """`p2pnode.aggregation.limits.Limit` as JSON."""

    name: str
    value: float | None
    """The least error that is possible; null if the error has no bound."""
    unit: str
    formula: str
    source: str
    status: str


class UsedByPeersJson(TypedDict):
    """How often and how much the peers used this site in their last 200 steps, as they report it."""

    counted: float | None
    """The share of the steps in which this site's vector came in time; null until f+1 peers have reported it."""
    weight: float | None
    """How far the aggregate follows this site's vector where it differs from the others; 1 in a plain mean. It is null
    until f+1 peers have reported it."""
    reports: int
    """The number of peers that have reported."""
    problem: str | None
    """`shut out` if `counted` is below 25 %, or `trimmed away` if `weight` is below 33 %."""
    warning: str | None
    """The cause and the remedy of that problem."""


class InsightJson(TypedDict):
    """What a node concludes from its latest steps."""

    goodhart: GoodhartJson
    """[Whether a lower training loss still improves](results.md#does-the-training-loss-still-help) the accuracy, or the
    test loss of a task without one."""
    limits: list[LimitJson]
    """The error that no rule can avoid, for each exchange whose vectors the node has examined."""
    used_by_peers: UsedByPeersJson
    """[Whether the peers use this site](results.md#do-the-peers-use-this-site)."""
