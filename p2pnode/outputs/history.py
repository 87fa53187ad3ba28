"""The type of a node's history, which `/history` answers and `history.json` keeps."""

from collections.abc import Mapping
from typing import Literal, NotRequired, TypedDict, cast

from p2pnode.outputs.insight import InsightJson
from p2pnode.outputs.scores import ScoresJson
from p2pnode.outputs.status import ProofJson


class ExchangeJson(TypedDict):
    """One of the exchanges that each step of the recipe has."""

    what: str
    """What the members exchange: `model`, `parameters` or `gradient`."""
    broadcast: str
    """The broadcast that carries the vectors."""
    rule: str
    """The aggregation rule."""
    excluded: Literal["coordinates", "vectors", "unknown"]
    """What this rule leaves out."""


class AggregationJson(TypedDict):
    """The first aggregation of one exchange. Its lists follow the order of `members`, or have indices into them."""

    looked: bool
    """Whether the node examined the vectors. Otherwise their distances and excluded shares are unknown."""
    distance: list[float | None]
    """The distance of each member's vector from the aggregate."""
    scale: float | None
    """The median of these distances."""
    excluded: list[float | None]
    """The share of each member's vector that the rule excluded."""
    usual: float | None
    """The mean of these shares."""
    late: list[int]
    """The members whose vectors came after the aggregation."""
    absent: list[int]
    """The members whose vectors have not come."""


class StepJson(TypedDict):
    """A completed step."""

    step: int
    """The step or round, from 0."""
    time: float
    """The time of its end, in seconds since the epoch."""
    loss: float | None
    """The loss of the node's last batch."""
    seconds: dict[str, float]
    """The time since the previous step, by phase."""
    exchanges: list[AggregationJson | None]
    """The aggregation of each exchange; null if the node saw none."""


class EvaluationJson(TypedDict):
    """The test results after a step."""

    step: int
    """The number of steps that trained the model."""
    time: float
    """The time of the evaluation, in seconds since the epoch."""
    loss: float | None
    """The test loss."""
    accuracy: float | None
    """The accuracy, or the first metric."""
    training_loss: float | None
    """The mean loss of the node's batches since the previous evaluation."""


class RecordsJson(TypedDict):
    """The part of a history that has the steps and the evaluations."""

    name: str
    """The node's name."""
    members: list[str]
    """The names of all members."""
    f: int
    """The number of members that may be Byzantine or offline."""
    masked: bool
    """Whether secure aggregation hides the members' vectors."""
    length: int
    """The number of coordinates of a vector."""
    sampled: int
    """The number of coordinates from which the node estimates distances."""
    time_share: float | None
    """The largest share of its time that the node spends on examining vectors; null without a limit."""
    revised: int
    """The number of latest steps that may still change, as late vectors arrive."""
    stride: int
    """The node keeps about one of this many older steps, and those with the lowest and the highest loss."""
    exchanges: list[ExchangeJson]
    """The exchanges of each step."""
    steps: list[StepJson]
    """The steps from `since` on."""
    measured: list[EvaluationJson]
    """The evaluations from `since` on."""


class HistoryJson(RecordsJson, InsightJson):
    """What a node saw in its steps."""

    evidence: list[ProofJson]
    """The node's proofs of equivocation. `history.json` has them only after the node has stopped."""
    scores: NotRequired[ScoresJson | None]
    """The sites' [scores](results.md#scores) of the common model. `history.json` has them once the node stops."""


def as_history(content: Mapping[str, object]) -> HistoryJson:
    """Returns a parsed history with its type. It checks nothing: any release may have written it."""
    return cast(HistoryJson, content)
