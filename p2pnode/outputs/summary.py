"""The type of a testnet's summary, which `summary.json` keeps and `p2pnode testnet --json` prints."""

from collections.abc import Mapping, Sequence
from typing import NotRequired, TypedDict, cast

from p2pnode.findings import FindingJson
from p2pnode.outputs.account import AccountJson
from p2pnode.outputs.comparison import CalibrationJson, ChoiceJson, RocJson
from p2pnode.outputs.insight import UsedByPeersJson
from p2pnode.outputs.joining import JoiningJson
from p2pnode.outputs.preferred import PreferredJson
from p2pnode.outputs.result import LoweredJson, PrivacyJson, VerdictJson
from p2pnode.outputs.scores import ScoresJson
from p2pnode.outputs.status import ProofJson


class RecipeExchangeJson(TypedDict):
    """How one exchange of each step is carried out."""

    what: str
    """What the members exchange, such as `model` or `gradient`."""
    broadcast: str
    """The broadcast that carries the vectors."""
    gathered: int
    """The number of vectors for which a node waits."""
    rule: str
    """The aggregation rule."""
    sub_rounds: int
    """The number of sub-rounds in the last step."""


class HonestNodeJson(TypedDict):
    """An honest node. The values from `accuracy` to `findings` are from its result, and null if it has none."""

    name: str
    """The node's name."""
    accuracy: float | None
    """The final model's accuracy or first metric."""
    loss: float | None
    """The final model's test loss."""
    metrics: dict[str, float | None] | None
    """The final model's metrics, by name."""
    privacy: PrivacyJson | None
    """The privacy that the node has spent."""
    steps: int
    """The number of steps in which it took part. Without a result, this is the step of its last status."""
    failure: str | None
    """The cause and the remedy if its run failed."""
    certified: bool | None
    """Whether a quorum signed its final model."""
    bytes_sent: int | None
    """The bytes that it sent."""
    bytes_received: int | None
    """The bytes that it received."""
    peak_rss_mib: float | None
    """The most memory that it held, in MiB."""
    used_by_peers: UsedByPeersJson | None
    """How often and how much its peers used it."""
    calibration: CalibrationJson | None
    """The calibration of the final model on its test rows."""
    roc: list[RocJson] | None
    """The ROC curves of the final model on these rows."""
    choice: NotRequired[ChoiceJson | None]
    """The models that it can take; null if it has only the joint one."""
    verdicts: list[VerdictJson] | None
    """The problems of the final model."""
    findings: list[FindingJson] | None
    """Its warnings, its verdicts and its failure."""
    model_file: str | None
    """The digest of its final model's file, in hexadecimal; null unless that model is certified."""
    exit: int | None
    """The exit code of its process, or the negative number of the signal that ended it."""


class AttackerJson(TypedDict):
    """How far the false vectors of a Byzantine node got, on average over the honest nodes."""

    name: str
    """The node's name."""
    aggregated: int
    """The number of exchanges in which its vector reached the rule."""
    exchanges: int
    """The number of all exchanges."""
    excluded: float | None
    """The share of its vector that the rule excluded; null if no node examined one."""
    excluded_usual: float | None
    """The same share for an average vector."""


class EvidenceFileJson(TypedDict):
    """A proof that an honest node holds."""

    accused: str
    """The member whose fault it proves."""
    fault: str
    """The kind of fault."""
    file: str
    """The path of the proof."""


class SetRunJson(TypedDict):
    """One run of a testnet with `--leave-one-out`."""

    left_out: str | None
    """The site that the run leaves out; null for the main run."""
    finished: int
    """The number of honest nodes that have the run's result."""
    certified: int
    """The number of honest nodes that have its certificate."""
    accuracy_min: float | None
    """The least accuracy at an honest node."""
    aggregated: dict[str, int]
    """For each node that is not left out, the rounds in which its update reached the rule."""
    seconds: float
    """The time from the end of the run before, or from the nodes' start, to the last honest result."""


class AlarmsJson(TypedDict):
    """The alarms of a set's models at the honest node with the most successes without an alarm.

    Nodes differ only if they have their own data or personal layers. The keys from `success` on need a backdoor.
    """

    clean: float
    """The share of the test samples that raise an alarm."""
    clean_by_site: dict[str, float]
    """That share by the site that the alarm names."""
    success: NotRequired[float]
    """The share of the triggered samples of other classes that get class 0."""
    success_without_alarm: NotRequired[float]
    """The share that gets class 0 and raises no alarm."""
    success_without_attacker: NotRequired[float | None]
    """The share that gets class 0 from the model without the attacker; null if there are several attackers."""
    caught_by_site: NotRequired[dict[str, float]]
    """The share that gets class 0 and raises an alarm, by the site that it names."""


class LeaveOneOutJson(TypedDict):
    """The main run of a testnet, and the runs that each leave one site out."""

    complete: bool
    """Whether every honest node has finished every run."""
    certified: bool
    """Whether every honest node has a certificate for each model."""
    runs: list[SetRunJson]
    """The runs, in their order."""
    preferred: NotRequired[dict[str, PreferredJson]]
    """For each honest node whose test data clearly prefer a model without a site, that model."""
    alarms: NotRequired[AlarmsJson]
    """The alarms under a backdoor or `false-alarms`. The set must be complete, and the model must return logits."""


class NewtonJson(TypedDict):
    """The end of Newton's method for a table's linear model. The rounds after it change nothing."""

    converged: bool
    """Whether the model has converged."""
    steps: int
    """The number of Newton steps that it has taken."""


class SplitJson(TypedDict):
    """`p2pnode.testbed.testnet.perturbations.Split` as JSON."""

    sides: Sequence[int]
    quorum: int
    stepped: Sequence[str]


class RecoveryJson(TypedDict):
    """`p2pnode.testbed.testnet.perturbations.Recovery` as JSON."""

    first_s: float | None
    seconds: float | None
    missing: Sequence[str]
    split: SplitJson | None
    lost: Sequence[str]


class PlannedFaultJson(TypedDict):
    """A fault as the file of `--perturb` states it."""

    kind: str
    """The kind of fault, such as `kill`."""
    nodes: Sequence[str]
    """The nodes that it hit."""
    at_step: NotRequired[int]
    """The step at which it was due."""
    at_s: NotRequired[float]
    """The seconds after the first step at which it was due."""
    for_s: NotRequired[float]
    """Its duration in seconds."""
    megabits: NotRequired[float]
    """The rate of a slow link."""


class PerturbationJson(PlannedFaultJson):
    """An injected fault."""

    outcome: RecoveryJson | None
    """How the nodes recovered; null if the fault never began."""


class SummaryJson(TypedDict):
    """The outcome of a testnet. With `--leave-one-out`, it is that of the main run, unless a key says otherwise."""

    version: str
    """The version of p2pnode that ran the testnet."""
    nodes: int
    """The number of nodes."""
    byzantine: int
    """The number of nodes that began as Byzantine ones."""
    f: int
    """The number of members that may be Byzantine or offline."""
    recipe: str
    """The name of the [recipe](recipes.md)."""
    differences: str | None
    """The codec of the differences that nodes of `trimmed` send; null if the network sends none."""
    collusion: int
    """The number t of colluding members from which secure aggregation hides an update; 0 without it."""
    shared_noise: NotRequired[bool]
    """True if the network has [shared noise](../specification/shared-noise.md)."""
    exchanges: list[RecipeExchangeJson]
    """The exchanges of each step."""
    task: str
    """The task's name."""
    attack: str | None
    """The attacks, separated by commas; null without Byzantine nodes."""
    engine: str
    """Where the nodes ran: `processes`, `netns` or `containers`."""
    relay: str | None
    """The relay that carried all links; null without `--relay`."""
    seed: int
    """The seed of the genesis."""
    steps: int
    """The number of planned steps."""
    devices: dict[str, str]
    """The [device](testbed.md#devices) of each node that was dealt one."""
    device_notes: list[str]
    """The reason if the task has left the GPU."""
    seconds: float
    """The time from the start of the command to the end of all runs."""
    startup_seconds: float
    """The time from the start of the command until every honest node had taken a step."""
    steps_per_second: float | None
    """The pace from then on; null if no further step followed."""
    accuracy_min: float | None
    """The least final accuracy of an honest node; null if one of them has a result without an accuracy."""
    accuracy_mean: float | None
    """The mean of these accuracies."""
    disagreement: float | None
    """The largest distance between the final models of two honest nodes, relative to the norm of one of them; null if
    it is not finite."""
    scores: ScoresJson | None
    """The sites' [scores](results.md#scores) of the common model, from the first honest node's result."""
    data_notes: dict[str, list[str]]
    """The honest nodes' warnings about their data, except those that the testnet printed at its start."""
    honest: list[HonestNodeJson]
    """The nodes that were honest to the end."""
    attackers: list[AttackerJson]
    """The Byzantine nodes. Under `false-alarms` alone, their counts add up the runs that leave another site out."""
    evidence: list[EvidenceFileJson]
    """The proofs in the honest nodes' homes."""
    proofs: list[ProofJson]
    """One verified proof against each proven member."""
    account: AccountJson
    """That of an honest node which names the same members as most of them."""
    lowered: list[LoweredJson]
    """The members whose weights the judges have lowered, from the honest result that names the most."""
    failures: list[str]
    """A sentence for each failed or missing run, and for each broken guarantee. If there is one, the exit code is 1."""
    leave_one_out: NotRequired[LeaveOneOutJson]
    """[All runs](testbed.md#runs-that-leave-a-site-out) of `--leave-one-out`."""
    newton: NotRequired[NewtonJson]
    """How the fit of the model has ended, if the network uses Newton's method."""
    recover_s: NotRequired[float]
    """With `--perturb`, the seconds within which every healthy node had to step again after a fault."""
    perturbations: NotRequired[list[PerturbationJson]]
    """With `--perturb`, the faults in their order."""
    script_notes: NotRequired[list[str]]
    """With a script, the honest nodes' warnings about it."""
    backdoor_success: NotRequired[float]
    """Under a [backdoor](testbed.md#backdoors), the share of other classes' test samples that get class 0 with the
    trigger, at the most affected honest node."""
    joining: NotRequired[JoiningJson]
    """The comparisons with training alone, if honest nodes have made them."""


def as_summary(content: Mapping[str, object]) -> SummaryJson:
    """Returns a parsed summary with its type. It checks nothing: any release may have written it."""
    return cast(SummaryJson, content)
