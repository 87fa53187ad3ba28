"""The types of what `export` and `evaluate` print with `--json`."""

from typing import Literal, NotRequired, TypedDict


class MemberPartJson(TypedDict):
    """One member's part in a model."""

    counted: int
    """The number of aggregations in which its update had a part."""
    eligible: int | None
    """The number of those in which it was a member; null if that is unknown."""
    weight: float | None
    """The mean share of its due that the rule kept when it counted; null if that is unknown."""
    share: float | None
    """`counted` as a share of all aggregations; null if there were none."""


class ContributionsJson(TypedDict):
    """One node's statement on the rounds that led to a model."""

    network: str
    """The hash of the network in which the model was exported."""
    model: str | None
    """The digest that the members signed; null if the model has no certificate."""
    stated_by: str
    """The member that exported the model."""
    unit: Literal["round", "step"]
    """`round` if all nodes aggregate the same updates, and `step` if each node has aggregates of its own."""
    rounds: int
    """The number of rounds or steps that led to the model. An export of the best round has fewer than its run."""
    seen: list[list[int]] | None
    """The first and the last of each range of them that the node counted; null if there are too many ranges."""
    aggregations: int
    """The number of aggregations that the node counted. A round has one, and a step may have several."""
    missed: int
    """The number of rounds or steps that the node knows it skipped, because it started late or was away."""
    masked: bool
    """Whether the updates were masked, so that nobody knows their weights."""
    by_samples: bool
    """Whether a member's due follows its number of samples. If not, all dues are equal."""
    members: dict[str, MemberPartJson]
    """The part of each present or former member."""
    left_out: NotRequired[str]
    """The member that the run leaves out on purpose, so that it never counts."""
    covered: int | None
    """The number of the model's rounds or steps that the node counted; null if that is unknown."""
    rarely_counted: list[str]
    """The members that counted in less than a quarter of the aggregations, except one that is left out."""
    signed: bool
    """Always false, because the members do not sign the counts."""


class RecordedJson(TypedDict, total=False):
    """The record that an export writes beside its model."""

    contributions: ContributionsJson | None
    """Whose data the model has; null if the home has no counts that end with the model's round."""
    contributions_file: str
    """The path of the record, if there is one."""


class FailureJson(TypedDict, total=False):
    """Whether the run of a model has failed."""

    failure: str
    """The cause and the remedy, if a home at hand shows that the run has failed. An export alone never shows that."""


class ModelJson(FailureJson):
    """Which model a file holds. A value is null if it is unknown."""

    task: str | None
    """The task's name."""
    step: int | None
    """The number of completed steps."""
    network: str | None
    """The network's hash, in hexadecimal."""
    best_round: NotRequired[int]
    """The round of the model, if the network has finished and chose one."""
    kept: NotRequired[bool]
    """True if it is one of the models that the home has kept on the way."""
    own_model: NotRequired[str]
    """`tuned` or `alone` if it is one of the site's own models, and not the network's."""
    left_out: NotRequired[str]
    """The member that the model leaves out, if it is not the network's model."""
    local_statistics: NotRequired[bool]
    """True if the model has BatchNorm statistics that the members have not pooled."""


class MissingModelJson(TypedDict):
    """The reason why an export lacks a model of its set, and the remedy."""

    reason: str
    remedy: str


class ExportedSetJson(TypedDict):
    """The exported models that each leave one site out."""

    folder: str
    """The folder of the set."""
    complete: bool
    """Whether it has a model without each member."""
    models: dict[str, str]
    """The path of each model, by the member that it leaves out."""
    missing: dict[str, MissingModelJson]
    """The models that it lacks, by the same names."""
    failures: NotRequired[dict[str, str]]
    """The cause and the remedy for each of its models whose run has failed here, by the same names."""


class ExportJson(ModelJson, RecordedJson):
    """The result of an export to safetensors."""

    weights: str
    """The path of the file or folder."""
    without: NotRequired[str]
    """What a compact file leaves out, in words."""
    outside_state: NotRequired[list[str]]
    """The tensors outside the `state_dict` that an earlier release has put among the network's initial weights."""
    certificate: NotRequired[str]
    """The path of the certificate, if the model has one."""
    uncovered: NotRequired[list[str]]
    """With a certificate, the weights of which every site has its own."""
    intercept: NotRequired[str]
    """The path of the site's own intercept, if a table's model is off there on average. `predict` applies it."""
    uncertified: NotRequired[str]
    """Why a model lacks the certificate that its network signs."""
    set: NotRequired[ExportedSetJson]
    """The models that each leave a site out, if the run has any."""


class TensorJson(TypedDict):
    """An input or an output of an ONNX graph."""

    name: str
    type: str
    shape: list[int | str]
    """The size of each axis. An axis of any size has a name."""


class OnnxExportJson(ModelJson, RecordedJson):
    """The result of an export to ONNX."""

    onnx: str
    """The path of the file."""
    inputs: list[TensorJson]
    outputs: list[TensorJson]
    metadata: dict[str, str]
    """The file's metadata, for runtimes that cannot read them."""
    source_sha256: str
    """The hash of the safetensors export from which the file was converted."""
    source_certified: bool
    """Whether that export has a certificate."""
    set: NotRequired[None]
    """Null if the run has a set, because an ONNX file has none."""


class MeasuredJson(FailureJson):
    """A model's results on the whole test set. A figure is null if it is no finite number."""

    model: str
    """The path of the home or the file."""
    task: str
    """The task's name."""
    step: int | None
    """The number of completed steps; null if it is unknown."""
    best_round: NotRequired[int]
    """The round of a home's model, if the network has finished and chose one."""
    parameters: int
    """The number of the model's trained parameters."""
    accuracy: float | None
    """The accuracy, or the first metric."""
    loss: float | None
    """The mean loss."""
    metrics: dict[str, float | None]
    """The metrics by name."""
    averaged: bool
    """Whether the user's metric is a mean over parts of the samples."""
    samples: int
    """The number of test samples."""
    left_out: NotRequired[str]
    """The member that the model leaves out, if it is not the network's model."""
