"""The type of `result.json`, which a node writes at the end of its run."""

from collections.abc import Mapping
from typing import NotRequired, TypedDict, cast

from p2pnode.findings import FindingJson
from p2pnode.outputs.account import AccountJson
from p2pnode.outputs.comparison import CalibrationJson, ChoiceJson, ComparisonJson, RocJson
from p2pnode.outputs.insight import UsedByPeersJson
from p2pnode.outputs.preferred import PreferredJson
from p2pnode.outputs.scores import ScoresJson


class PrivacyJson(TypedDict):
    """What all that the node has sent reveals about any one of its samples, by differential privacy."""

    epsilon: float
    """The ε that the node has spent."""
    delta: float
    """The δ at which this ε holds."""
    budget: float
    """The ε that the node may reach."""
    rests_on_shared_noise: NotRequired[bool]
    """True if ε holds only under the [assumption of shared noise](../specification/shared-noise.md)."""


class SamplesJson(TypedDict):
    """The sizes of a site's data."""

    has: int
    """The number of samples that the site has."""
    trains_on: int
    """The number of samples on which it trains."""
    tests_on: int
    """The number of samples on which it tests. Without test data, it tests on its training data."""


class LoweredJson(TypedDict):
    """How the judges have lowered a member's weight. That proves no attack."""

    member: str
    """The member's name."""
    factor: float
    """The factor on its weight in its last round; 1 unless that was below a half."""
    rounds: int
    """The number of rounds in which the factor was below a half."""
    mean: float
    """The mean factor of these rounds."""
    cause: str
    """The measure that last lowered the factor: `length`, `work`, `sway` or `drift`."""


class VerdictJson(TypedDict):
    """A problem of the exported model."""

    kind: str
    """One of the [verdicts](results.md#verdicts), such as `no better`."""
    text: str
    """The figures and the remedy."""


class ResultJson(TypedDict):
    """The result of a node's run.

    Counts, bytes and seconds add up over restarts and changes of the network, but a power cut may lose those since the
    last checkpoint.
    """

    preferred: NotRequired[PreferredJson]
    """The model of a set that this site's test data clearly prefer. The main run's result gets it after the set."""
    name: str
    """The node's name."""
    accuracy: float | None
    """The final model's accuracy or first metric on the whole test set; null if it is no finite number."""
    loss: float | None
    """The final model's loss on the whole test set; null if it is no finite number."""
    privacy: PrivacyJson | None
    """The privacy that the node has spent; null without differential privacy."""
    steps: int
    """The number of steps in which the node took part. Steps that it skipped to catch up are not among them."""
    first_step_at: float
    """The time of its first step, in seconds since the epoch."""
    last_step_at: float
    """The time of its last step, in seconds since the epoch."""
    aggregated: dict[str, int]
    """For each member, how often its vector was among those that were aggregated, in the steps of `seen`."""
    included: dict[str, int]
    """For each member, how often the rule gave its vector a part in the aggregate."""
    account: AccountJson | None
    """How the members' updates compare."""
    lowered: list[LoweredJson]
    """The present members whose weights the judges have lowered in this run."""
    bytes_sent: int
    """The bytes that the node sent over all links, without the overhead of TLS."""
    bytes_received: int
    """The bytes that it received, counted in the same way."""
    peak_rss_mib: float
    """The most memory that a process of the run held, in MiB."""
    seconds: float
    """How long the node ran until its result."""
    phases: dict[str, float]
    """These seconds by phase: `gradient`, `aggregation`, `hash`, `evaluation`, `monitoring`, `journal`, `signatures`,
    `messages`, `waiting` for peers, or `idle`."""
    skipped: int
    """The number of steps that the node missed."""
    discarded: int
    """The number of steps whose update or aggregate was not finite."""
    miscalculations: int
    """How often the node's result of a round was outvoted by its peers, or changed when it computed the round again."""
    seen: list[list[int]] | None
    """The rounds whose contributors the node recorded, as ranges that count from 1: `[[1, 17], [51, 60]]`. It is null
    if there are over 64 ranges, or if an earlier release began the run."""
    missed: list[list[int]] | None
    """The rounds that the node skipped, in the same form."""
    failure: str | None
    """The cause and the remedy if the run failed, such as when most steps were skipped or discarded, or the certificate
    is missing. Skipped steps do not count if the model is certified. It is null for a successful run."""
    certified: bool | None
    """Whether a quorum signed this site's final model; null if the network signs none."""
    kept_step: NotRequired[int | None]
    """The step of the kept model with which a site of an asynchronous recipe has ended, because the last one was
    ruined. It is null otherwise."""
    computing_share: float | None
    """The share of the time that went to local steps, between the first and the last step after the latest start."""
    used_by_peers: UsedByPeersJson
    """[Whether the peers used this site](results.md#do-the-peers-use-this-site)."""
    metrics: dict[str, float | None]
    """The final model's metrics on the whole test set, by name."""
    samples: SamplesJson | None
    """The sizes of the node's data; null if only your own loop knows them."""
    data_notes: list[str]
    """The node's warnings about its data."""
    choice: NotRequired[ChoiceJson | None]
    """The models that this site can take; null if it has only the joint one."""
    comparison: ComparisonJson | None
    """[The model beside one that the site trained alone](results.md#was-it-worth-joining); null without `compare`."""
    calibration: CalibrationJson | None
    """The calibration of the final model on this site's test rows; null unless the site has a table."""
    roc: list[RocJson]
    """Its [ROC curves](results.md#sensitivity-and-specificity) on these rows. Only a table with up to ten classes has
    any."""
    version: str
    """The version of p2pnode that has finished the run."""
    scores: ScoresJson | None
    """The sites' [scores](results.md#scores) of the common model; null if the recipe has no such model."""
    verdicts: list[VerdictJson]
    """The problems that these scores show."""
    findings: list[FindingJson]
    """Up to 100 different warnings from all of the run, some of each code, its verdicts, and its failure."""


def as_result(content: Mapping[str, object]) -> ResultJson:
    """Returns a parsed `result.json` with its type. It checks nothing: any release may have written it."""
    return cast(ResultJson, content)
