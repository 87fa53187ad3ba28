"""Fits a user's own data to the genesis: matches columns and classes by name, scales the features, and checks them."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

import blake3
import torch
from torch import Tensor

from p2pnode.config.data_schema import Column, DataSchema, name_key, value_key
from p2pnode.config.genesis import Genesis
from p2pnode.config.site.home import Home
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.errors import ConfigError
from p2pnode.sitedata import checks
from p2pnode.sitedata.description import Description, Names
from p2pnode.sitedata.feature_size import magnitude_of
from p2pnode.sitedata.names import class_names, class_numbers, column_names, column_order
from p2pnode.sitedata.site import CommonStatistics, Counts, SiteData, read_metadata, scale
from p2pnode.sitedata.site_task import SiteTask
from p2pnode.sitedata.spot_check import is_subset, marks_of, spot_check
from p2pnode.sitedata.statistics import Scaler
from p2pnode.sitedata.wording import listed
from p2pnode.training.datasets.batches import Batch, inputs_and_labels, tensors_in
from p2pnode.training.datasets.partition import Stream, seed_sequence
from p2pnode.training.datasets.randomness import seeded
from p2pnode.training.datasets.samples import Samples
from p2pnode.training.host_copies import uploaded
from p2pnode.training.parameters.personal import frees_outputs
from p2pnode.training.tasks.registry import TASKS
from p2pnode.training.tasks.task import Task


def schema_of(data: object) -> DataSchema | None:
    """What the creator's data say of every site's; None if nothing. Images and sequences may differ in size."""
    features = feature_matrix(Samples(data))
    try:
        schema = DataSchema(
            shape=None if features is None else (features.shape[1],),
            dtype=None if features is None else checks.dtype_name(features),
            columns=tuple(Column(name=name) for name in column_names(data)),
            classes=class_names(data),
        )
    except ValueError:  # too many names for a genesis, or repeated ones: the nodes compare them with each other
        return None
    return None if schema == DataSchema() else schema


def at_site(task: Task, home: Home, genesis: Genesis, config: NodeConfig, me: int) -> SiteTask:
    """The task on this site's checked data. Built-in data are only counted.

    Raises:
        ConfigError: if the data fit neither the schema nor each other, or would spoil training.
    """
    rows = task.part(me, len(genesis.members), genesis.seed, genesis.training.alpha)
    sets = {"data": task.train} | ({} if task.test is task.train else {"test": task.test})
    counts = Counts(sum(map(len, sets.values())), len(rows), len(task.test))
    if genesis.training.data is None and task.name in TASKS:
        return SiteTask.of(task, SiteData(home, genesis, counts, ""), rows)
    schema, notes = genesis.training.data or DataSchema(), []
    private = genesis.training.privacy is not None
    columns = tuple(column.name for column in schema.columns) or column_names(task.train.source)
    classes = schema.classes or class_names(task.train.source)
    if column_names(task.train.source) not in ((), columns):
        notes.append(f"the model takes the columns in the order of the genesis: {listed(columns)}")
    if class_names(task.train.source) not in ((), classes):
        notes.append(f"the model's outputs are the classes of the genesis: {listed(classes)}")
    with seeded(seed_sequence(0, Stream.SAMPLES), torch.device("cpu")):
        sets = {what: _matched(what, samples, columns, classes, schema) for what, samples in sets.items()}
        matrices = [matrix for samples in sets.values() if (matrix := feature_matrix(samples)) is not None]
        if matrices and len(genesis.members) > 1 and not (task.shared or config.own_scaling):
            alike = [one for one in matrices if one.shape[1] == matrices[0].shape[1]]
            checks.require_common_scaling(alike, private=private)
        digest, spots, opening = digest_of(sets["data"]), spot_check(sets["data"]), None
        marks = partial(marks_of, sets["data"], rows, sets.get("test", sets["data"]))
        if schema.statistics is not None:
            sets, opening = _scaled(sets, rows, columns, home, genesis)
        for what, samples in sets.items():
            checks.require_finite(what, samples, columns, task, private=private)
        description = Description(columns=None if schema.columns else Names.of([*map(name_key, columns)]))
        if not private:  # the rest depends on single samples
            is_measured = not (schema.statistics or task.train.workers)
            description = Description(
                columns=description.columns,
                classes=None if schema.classes else Names.of([*map(value_key, classes)]),
                magnitude=magnitude_of(sets["data"], is_ordered=True) if is_measured else None,
                shared=digest if task.shared else None,
            )
    free = task.personal is not None and frees_outputs(task.model(seed=0), task.personal)
    site = SiteData(home, genesis, counts, digest + spots, notes, opening, None if free else description)
    site.marks, site.is_part = marks, is_subset(task.train)
    return SiteTask.of(replace(task, train=sets["data"], test=sets.get("test", sets["data"])), site, rows, classes)


def as_exported(task: Task, metadata: Mapping[str, str], file: Path) -> Task:
    """The task with its data matched and scaled as the model in this file expects them."""
    schema, scaler = read_metadata(metadata, file)

    def prepared(what: str, samples: Samples) -> Samples:
        columns = tuple(column.name for column in schema.columns) or column_names(task.train.source)
        samples = _matched(what, samples, columns, schema.classes, schema)
        return samples.mapped(lambda batch: (scaler(batch[0]), batch[1])) if scaler.centre else samples

    return replace(task, train=prepared("data", task.train), test=prepared("test", task.test))


def feature_matrix(samples: Samples) -> Tensor | None:
    """The features, if they are one matrix of floats beside the labels."""
    match samples.tensors:
        case [Tensor() as features, _] if features.dim() == 2 and features.layout == torch.strided:
            return features.detach() if features.is_floating_point() else None
    return None


def _matched(
    what: str, samples: Samples, columns: tuple[str, ...], classes: tuple[str, ...], schema: DataSchema
) -> Samples:
    own_columns, own_classes = column_names(samples.source), class_names(samples.source)
    if columns and own_columns not in ((), columns):
        order = column_order(what, own_columns, columns, "the genesis" if schema.columns else "the training data")
        samples = samples.mapped(lambda batch: (batch[0][:, order], batch[1]))
    if classes and own_classes != classes[: len(own_classes)]:
        numbers = class_numbers(what, own_classes, classes, "the genesis" if schema.classes else "the training data")
        samples = samples.mapped(partial(_renumbered, what, torch.tensor(numbers, device="cpu")))
    if (schema.shape or schema.dtype or schema.columns) and not samples.workers:
        checks.require_form(what, samples.take(torch.arange(min(2, len(samples)), device="cpu"))[0], schema)
    return samples


def _renumbered(what: str, numbers: Tensor, batch: Batch) -> Batch:
    """Negative labels mark places without a class, and stay."""
    key = "label" if isinstance(batch, Mapping) and "labels" not in batch else "labels"
    labels = batch.get(key) if isinstance(batch, Mapping) else inputs_and_labels(batch)[1]
    if not isinstance(labels, Tensor) or labels.is_floating_point() or labels.max() >= len(numbers):
        raise ConfigError(
            f"{what}: its classes must be numbered anew, but its labels are not their indices",
            remedy="give it all classes of the network, in the same order",
            code="data.labels-not-indices",
        )
    labels = torch.where(labels < 0, labels, uploaded(numbers, labels.device)[labels.long().clamp(min=0)])
    return {**batch, key: labels} if isinstance(batch, Mapping) else (*batch[:-1], labels)


def _scaled(
    sets: Mapping[str, Samples], rows: Tensor, names: Sequence[str], home: Home, genesis: Genesis
) -> tuple[dict[str, Samples], CommonStatistics | None]:
    """Copies of the samples, whose features follow the common statistics."""
    raw = {}
    for what, samples in sets.items():
        if (features := feature_matrix(samples)) is None:
            raise ConfigError(
                f"{what}: the network standardizes columns, so it needs a matrix of floats",
                remedy="give a pair (features, labels) of tensors, arrays or data frames",
                code="data.not-a-matrix",
            )
        require_no_infinity(what, features, names)
        raw[what] = features
    scaled = {what: one.mapped(lambda batch: (torch.empty_like(batch[0]), batch[1])) for what, one in sets.items()}

    def use(scaler: Scaler) -> None:
        for what, samples in scaled.items():
            inputs_and_labels(samples.tensors)[0].copy_(scaler(raw[what]))

    columns = list(raw["data"][rows].double().numpy().T)
    return scaled, scale(home, genesis, names or [*map(str, range(len(columns)))], columns, use)


def require_no_infinity(what: str, features: Tensor, names: Sequence[str]) -> None:
    """Check features whose NaN the statistics will fill.

    Raises:
        ConfigError: with the first row and column.
    """
    if features.isinf().any():
        place = checks.first_not_finite(
            features.masked_fill(features.isnan(), 0), torch.arange(len(features), device="cpu"), names
        )
        raise ConfigError(
            f"{what}: its features have {place}",
            remedy="correct it, or write NaN for an empty cell",
            code="data.infinite-feature",
        )


def digest_of(samples: Samples) -> str:
    """Of the number of samples, and of all those in tensors."""
    digest = blake3.blake3(str(len(samples)).encode())
    for tensor in tensors_in(samples.tensors):
        for part in torch.split(tensor.detach(), 1024):
            flat = torch.empty(part.numel(), dtype=part.dtype, device="cpu").copy_(part.flatten())
            digest.update(flat.view(torch.uint8).numpy().data)
    return digest.hexdigest(16)
