"""The type of the forecast that `p2pnode plan --json` prints."""

from typing import NotRequired, TypedDict

from p2pnode.outputs.insight import LimitJson


class ToleranceJson(TypedDict):
    """How many Byzantine nodes one exchange of each step tolerates."""

    what: str
    rule: str
    broadcast: str
    sub_rounds: int
    needs: str
    """The theorem's condition on n and f."""
    tolerates: int
    """The largest f that meets this condition."""
    source: str
    """Where the theorem is proven."""


class ClaimJson(TypedDict):
    """`p2pnode.testbed.planning.guarantees.Claim` as JSON."""

    name: str
    meaning: str


class GuaranteesJson(TypedDict):
    """`p2pnode.testbed.planning.guarantees.Guarantees` as JSON."""

    proven: list[ClaimJson]
    assumed: list[ClaimJson]
    measured: list[ClaimJson]


class ClosingRoundJson(TypedDict):
    """What `--certify` costs a node once, at the end of a run."""

    bytes: int
    seconds: float | None
    """The least time of the transfer; null if all nodes share one machine."""


class ProposedSettingsJson(TypedDict):
    """`p2pnode.testbed.planning.proposal.Proposal` as JSON."""

    settings: dict[str, int | str]
    seconds: float
    ratio: float


class OverlapAdviceJson(TypedDict):
    """`p2pnode.testbed.planning.hiding.OverlapAdvice` as JSON."""

    planned: bool
    exchange_seconds: float | None
    local_steps: int | None
    enough: bool


class RecipeAdviceJson(TypedDict):
    """When to choose one of the main recipes."""

    recipe: str
    when: str
    possible: bool
    """Whether the recipe accepts the planned n and f."""


class PrivacyFigureJson(TypedDict):
    """`p2pnode.testbed.planning.privacy.Figure` as JSON."""

    value: float | None
    formula: str
    source: str


class MasksJson(TypedDict):
    """What secure aggregation hides and costs."""

    collusion: int
    """The number t of colluding members from which an update is hidden."""
    collusion_max: int
    """The largest t that the planned n and f allow."""
    least_summed: int
    """The least number of updates in a sum."""
    update_bytes: int
    """The size of a masked update."""
    piece_bytes: int
    """The bytes that a member fetches to open a round's sum."""
    warning: str | None
    """A note on this choice of t, if it needs one."""


class ForecastJson(TypedDict):
    """What a network tolerates and costs. Bytes, messages and seconds are those of one node in one step."""

    nodes: int
    f: int
    recipe: str
    task: str
    parameters: int
    exchanges: list[ToleranceJson]
    guarantees: GuaranteesJson
    bytes: int
    differences: str | None
    """The codec of the differences that nodes of `trimmed` send; null if the network sends none."""
    words: int
    """The number of messages."""
    memory_bytes: int
    """The memory for vectors while all nodes are in the same exchange."""
    memory_ahead_bytes: int
    """The same if all others are an exchange ahead."""
    footprint: dict[str, int]
    """The fields of a `Footprint`, and as `training_bytes` the memory to train alone."""
    closing_round: ClosingRoundJson | None
    link: float | None
    """The bits per second of each node's link; null if all nodes share one machine."""
    seconds: float
    steps_per_second: float
    computing_share: float
    """The share of the time that goes to local steps."""
    seconds_undefended: float
    """The seconds of a step of `dsgd`."""
    slowdown: float
    """`seconds` divided by `seconds_undefended`."""
    proposal: ProposedSettingsJson | None
    overlap: OverlapAdviceJson | None
    recipes: list[RecipeAdviceJson]
    cores: float
    """The cores that the nodes on this machine get together."""
    devices: list[str]
    """The devices on which the steps were timed. It is empty with `--parameters`, where training counts as free."""
    gpus: int
    """The number of GPUs that the nodes on this machine share."""
    share: dict[str, float]
    """The processor seconds by kind of work."""
    privacy: dict[str, PrivacyFigureJson] | None
    secure_aggregation: MasksJson | None
    limits: list[LimitJson]
    sole_relays: NotRequired[list[str]]
    """The relays without which the network of `--genesis` stops. The command adds this key."""
