"""The types of what `p2pnode report` prints with `--json`, and of the data from which it makes its page."""

from collections.abc import Sequence
from typing import Literal, NotRequired, TypedDict, final

from p2pnode.outputs.account import AccountJson
from p2pnode.outputs.comparison import CalibrationJson, ChoiceJson, RocJson
from p2pnode.outputs.estimates import EstimatesJson
from p2pnode.outputs.export import ContributionsJson
from p2pnode.outputs.history import HistoryJson
from p2pnode.outputs.joining import JoiningJson
from p2pnode.outputs.left_out import LeftOutJson
from p2pnode.outputs.preferred import PreferredJson
from p2pnode.outputs.result import PrivacyJson, SamplesJson
from p2pnode.outputs.scores import ScoresJson
from p2pnode.outputs.status import RunStateJson
from p2pnode.outputs.study import StudyTableJson
from p2pnode.outputs.summary import SummaryJson


class ReportJson(TypedDict):
    """The files that `p2pnode report` has written, and the report's figures that no other file has."""

    report: str
    """The path of the HTML file."""
    failure: NotRequired[str]
    """The cause and the remedy, if the run has failed. Of a testnet's failures, it is the first."""
    stopped: NotRequired[str]
    """The step and the time of the last known state, if the run has not reached its end."""
    preferred: NotRequired[dict[str, PreferredJson]]
    """For each site of the report whose test data clearly prefer a model without a site, that model."""
    csv: NotRequired[str]
    """The path of `--csv`."""
    study_table: NotRequired[StudyTableJson]
    """The study's first table, if the network has trained on tables."""
    left_out: NotRequired[LeftOutJson]
    """The figures of the runs that each leave a site out, if the run has any."""
    estimates: NotRequired[EstimatesJson]
    """The study's estimates, if the run has any."""
    methods: NotRequired[list[str]]
    """The paragraphs of the study's methods, if the network has trained on tables."""


class MemberJson(TypedDict):
    """How much a member counted at this site."""

    name: str
    """The member's name."""
    key: str | None
    """The first digits of its public key; null if it has left."""
    counted: int
    """The number of aggregations in which its vector counted."""


class CurvesJson(TypedDict):
    """How the site learned. Each point is a number of steps and a value."""

    loss: list[tuple[int, float]]
    """The test loss."""
    accuracy: list[tuple[int, float]]
    """The accuracy, or the first metric."""
    batches: list[tuple[int, float]]
    """The loss of each step's last batch."""


class WarningJson(TypedDict):
    """One kind of warning that the node has given."""

    event: str
    """Its heading."""
    code: str
    """Its [code](findings.md)."""
    text: str
    """Its cause and remedy; empty if the heading says all."""
    step: int | None
    """The step at which it first came, if that is known."""
    times: int
    """How often it came."""


class CertificateJson(TypedDict):
    """The certificate, checked against the home's model when the report was made."""

    problem: str | None
    """Why the model is not certified. If it is null, the other keys are there."""
    digest: NotRequired[str]
    """The digest that the members signed."""
    signers: NotRequired[list[str]]
    """The members that signed it."""
    own: NotRequired[list[str]]
    """The weights that are not signed, because each site has its own."""


class DisclosureJson(TypedDict):
    """One kind of information that has left the site."""

    topic: str
    """A short name for it."""
    text: str
    """Its details. The other members have received it, unless the text names someone else."""


class SiteSettingJson(TypedDict):
    """What the members agreed on."""

    network: str
    """The network's short name."""
    task: str
    """The task, in words."""
    recipe: str
    """The name of the [recipe](recipes.md)."""
    rule: str
    """The aggregation rule, or words for secure aggregation."""
    f: int
    """The number of members that may be Byzantine or offline."""
    left_out: str | None
    """The site that this run leaves out; null for a main run."""
    unit: Literal["step", "round"]
    """The recipe's word for a step."""
    steps: int
    """The number of steps of the run."""
    local_steps: int
    """The number of local steps in each."""
    settings: NotRequired[str]
    """The values that all scripts share, in words."""


class SiteOutcomeJson(TypedDict):
    """How the run ended here. The values are from the result, and null where an earlier release wrote none."""

    began: str | None
    """The time of the first step, in UTC."""
    ended: str | None
    """The time of the last step, in UTC."""
    failure: str | None
    """The cause and the remedy if the run failed."""
    round: int | None
    """The round of the site's final model, if that was chosen by its scores."""
    choice: NotRequired[ChoiceJson | None]
    """The models that the site can take."""
    export: NotRequired[str | None]
    """With a `choice`, the words with the command that writes the advised model, or why no command can."""
    calibration: CalibrationJson | None
    """The calibration of the final model on the site's test rows."""
    roc: list[RocJson] | None
    """The ROC curves of the final model on these rows."""
    version: str | None
    """The version of p2pnode that has finished the run."""
    skipped: int | None
    """The number of steps that the site missed."""
    seen: list[list[int]] | None
    """The ranges of the steps that it saw."""
    missed: list[list[int]] | None
    """The ranges of the steps that it missed."""
    account: AccountJson
    """How the members' updates compare."""
    accuracy: float | None
    """The final model's accuracy or first metric."""
    loss: float | None
    """The final model's test loss."""
    metrics: dict[str, float | None] | None
    """The final model's metrics, by name."""
    samples: SamplesJson | None
    """The sizes of the site's data."""
    privacy: PrivacyJson | None
    """The privacy that the site has spent."""
    bytes_sent: int | None
    """The bytes that it sent."""
    scores: ScoresJson | None
    """The sites' [scores](results.md#scores) of the common model."""


class EarlyEndJson(TypedDict):
    """How a site has left a run before its last step."""

    state: RunStateJson
    """[The state of its run](runs.md#how-a-run-has-ended)."""
    step: int
    """The number of completed steps in the state that the report shows."""
    at: str | None
    """The time of that state, in UTC."""
    scored_step: int | None
    """The number of completed steps of the model that the report's accuracy and loss are of; null if unknown."""


class SiteJson(SiteSettingJson, SiteOutcomeJson):
    """One site's run. No text names a folder of the site's machine."""

    early_end: EarlyEndJson | None
    """How the site has stopped or was removed; null if it has reached the end of the run."""
    members: list[MemberJson]
    """The present members, and then those that left during the run."""
    contributions: ContributionsJson | None
    """[Whose data the model has](exports.md#whose-data-a-model-has); null if the home has no such counts."""
    curves: CurvesJson | None
    """The site's learning curves; null without a history."""
    warnings: list[WarningJson]
    """The warnings of the run."""
    all_warnings: bool
    """Whether the node's log covers the whole run, so that there were no others."""
    certificate: CertificateJson | None
    """The model's certificate; null if the network signs none."""
    leaves: list[DisclosureJson]
    """What has left the site."""


class SiteContentJson(TypedDict):
    """What a report says about one run of a home."""

    title: str
    """The site's name."""
    joining: JoiningJson | None
    """The site's comparison with training alone; null if it made none."""
    site: SiteJson | None
    """The run; null if the home does not have its genesis."""
    study_table: StudyTableJson | None
    """The study's first table; null without tables."""


class StudyJson(TypedDict):
    """What the page of a site or a testnet knows about the study."""

    sites: dict[str, str]
    """The name that the page gives a member, if that is not its own."""
    outcomes: dict[str, str]
    """The name that the page gives each class."""
    negative: str | None
    """The first class if there are two."""
    has_estimates: bool
    """Whether the page shows estimates, from which the model's coefficients must be told apart."""


@final
class SiteReportJson(SiteContentJson):
    """The data in the page of a site's report."""

    kind: Literal["site"]
    """The kind of report."""
    study: StudyJson
    """The names in the page."""
    left_out: NotRequired[LeftOutJson]
    """The figures of the runs that each leave a site out, if the run has any."""


@final
class TestnetReportJson(TypedDict):
    """The data in the page of a testnet's report."""

    kind: Literal["testnet"]
    """The kind of report."""
    title: str
    """The name of the testnet's folder."""
    study: StudyJson
    """The names in the page."""
    summary: SummaryJson
    """The testnet's summary."""
    kept: dict[str, int]
    """For each node whose final model was chosen by its scores, the round of that model."""
    histories: dict[str, HistoryJson]
    """The history of each honest node that has stored one."""
    study_table: StudyTableJson | None
    """The study's first table; null without tables."""
    left_out: NotRequired[LeftOutJson]
    """The figures of the runs that each leave a site out, if the testnet has any."""


class CellJson(TypedDict):
    """The trials of an experiment that differ only in their seed."""

    down: str
    """The settings that name the cell's row."""
    column: str
    """The cell's value of the setting `across`."""
    seeds: int
    """The number of trials that have an outcome."""
    failed: int
    """The number of trials that failed."""
    mean: tuple[float, float | None] | None
    """The honest nodes' mean `metric`: its mean over the seeds, and its standard deviation if there are several."""
    worst: tuple[float, float | None] | None
    """The same for the lowest value of an honest node."""
    metric: str | None
    """The name of what `mean` measures, such as `accuracy`; null if the task has no metric."""
    loss: tuple[float, float | None] | None
    """The honest nodes' mean test loss, in the form of `mean`."""
    honest_diameter: tuple[float, float | None] | None
    """The same for the largest distance between two honest models."""
    reached: tuple[float, float | None] | None
    """The same for the share of the aggregations that the attack reached; null without an attack."""
    curves: list[Sequence[tuple[int, float, float]]]
    """The points of each trial: a step, the mean accuracy and the worst one."""


@final
class ExperimentReportJson(TypedDict):
    """The data in the page of an experiment's report."""

    kind: Literal["experiment"]
    """The kind of report."""
    title: str
    """The name of the experiment's folder."""
    setting: dict[str, str]
    """The settings that all trials share, as texts."""
    across: str
    """The setting that varies along the columns; empty if none varies."""
    cells: list[CellJson]
    """The cells of the grid."""
