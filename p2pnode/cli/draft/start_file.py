"""What `--start FILE` brings besides weights: the schema and the statistics with which its model was trained.

The new network keeps these statistics, so it begins with the same function. Weights cannot be converted to newly
agreed ones: an empty cell stands for the centre, and far values are clipped, so both would change their meaning.
"""

from collections.abc import Iterator
from dataclasses import asdict, replace
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from p2pnode.cli.console import print_notes
from p2pnode.cli.draft.data_options import Data
from p2pnode.cli.options import names
from p2pnode.config.data_schema import TABLE_TASK, Column, DataSchema, name_key, value_key
from p2pnode.config.settings import check
from p2pnode.config.settings.declaration import Choices
from p2pnode.config.settings.table import OPTIONS
from p2pnode.errors import ConfigError
from p2pnode.extensions.user_code import is_code_reference
from p2pnode.sitedata.schema_file import outcome_words
from p2pnode.sitedata.statistics import Scaler
from p2pnode.sitedata.tables.schedule import TABLE_DEFAULTS
from p2pnode.sitedata.wording import listed
from p2pnode.storage.start_file import StartFile

if TYPE_CHECKING:
    from p2pnode.node.runtime.task_setup import TaskSpec

ANEW = "begin without this model"
"""The last remedy for a model that does not fit."""


class Misfit(NamedTuple):
    """A reason why a model's weights would mean something else in a new network, and what the user can do about it."""

    text: str
    remedy: str


def trained_on(file: Path) -> tuple[DataSchema, Scaler]:
    """The schema and the statistics in a model's file; empty ones if it has none."""
    from p2pnode.sitedata.site import read_metadata
    from p2pnode.training.parameters import weights

    return read_metadata(weights.read_metadata(file), file)


def is_of_tables_only(chosen: Choices, schema: DataSchema | None) -> bool:
    """Whether no option names code or a schema, and the initial weights are a model of tables.

    Raises:
        ConfigError: if they are, and the task is a built-in one.
    """
    if chosen.start is None or schema is not None or is_code_reference(chosen.task):
        return False
    if (found := trained_on(chosen.start)[0].target is not None) and (
        OPTIONS["task"].in_use(chosen) or "task" in chosen.given
    ):
        raise ConfigError(
            f"{chosen.start}: it is a model of tables, not of {chosen.task}",
            remedy=f"leave out --task, or {ANEW}",
            code="start.model-of-tables",
        )
    return found


def of_tables(file: Path, data: Data, given: DataSchema | None) -> tuple[DataSchema, TaskSpec]:
    """The schema and the initial weights of a network that begins with this exported model.

    Args:
        given: the content of `--schema`; None takes the model's own, since new rows could suggest another.

    Raises:
        ConfigError: if the file is no model of tables, or the schema or an option asks for another model.
    """
    from p2pnode.node.runtime.task_setup import TaskSpec
    from p2pnode.sitedata.tables.model import TableModel
    from p2pnode.sitedata.tables.task import table_module
    from p2pnode.training.parameters import weights

    if trained_on(file)[0].target is None:
        raise ConfigError(
            f"{file}: it is no model of tables, and does not say which columns its weights are for",
            remedy=f"name the file that `p2pnode export` wrote in a network of tables, or {ANEW}",
            code="start.no-model-of-tables",
        )
    model = TableModel.load(file)
    schema = (given or _with_layout(model.schema, data, file)).with_model(data.model)
    if misfit := next(misfits(model.schema, schema), None):
        raise ConfigError(f"{file}: {misfit.text}", remedy=f"{misfit.remedy}, or {ANEW}", code="start.other-schema")
    if schema.statistics == "schema" and Scaler.of_schema(schema) != model.scaler:
        print_notes("the centres and scales of the initial model replace those of the schema")
    if (schema.group, schema.test_share) != (model.schema.group, model.schema.test_share):
        print_notes(
            "the rows are split in another way than for the initial model, so it may have trained on test rows, and "
            "its scores flatter it. Remedy: keep its group and test_share"
        )
    module = weights.load_weights(table_module(schema), weights.read(file)[0], file)
    fingerprint = asdict(weights.fingerprint(module)) | {"scaling": asdict(model.scaler)}
    start = StartFile.of([weights.to_safetensors(module, {"task": TABLE_TASK})])
    return schema, TaskSpec(TABLE_DEFAULTS, None, fingerprint, start)


def with_statistics(spec: TaskSpec, file: Path, schema: DataSchema | None) -> TaskSpec:
    """A task that standardizes the same columns as the model in this file, with the statistics of that model."""
    before, scaler = trained_on(file)
    if not scaler.centre or (schema and schema.statistics == "schema" and Scaler.of_schema(schema) == scaler):
        return spec
    if schema is not None and schema.statistics == "agreed" and _names(schema) == _names(before):
        return replace(spec, model=spec.model | {"scaling": asdict(scaler)})
    print_notes(
        "the initial model was trained on columns that were scaled in another way, so its predictions change. Remedy: "
        "give --standardize, and the same columns"
    )
    return spec


def misfits(trained: DataSchema, schema: DataSchema) -> Iterator[Misfit]:
    """Yield each reason why the weights of a model that was trained with one schema do not fit another schema."""
    if (trained.model, trained.hidden) != (schema.model, schema.hidden):
        remedy = f"give --model {trained.model}" if trained.model != schema.model else "give the schema its layers"
        yield Misfit(f"it is {_kind(trained)}, but the network would train {_kind(schema)}", remedy)
    if _target(trained) != _target(schema):
        yield Misfit(f"it predicts {_outcome(trained)}, not {_outcome(schema)}", "keep its target")
    for one, other, cause in ((trained, schema, "reads {}, which the schema lacks"), (schema, trained, "lacks {}")):
        if extra := [column.name for column in one.columns if name_key(column.name) not in _names(other)]:
            yield Misfit(f"it {cause.format(listed(extra))}", "keep its columns")
    if _names(trained) != _names(schema):
        yield Misfit(f"it has its columns in the order {listed([one.name for one in trained.columns])}", "keep that")
    for old, new in zip(trained.columns, schema.columns, strict=False):
        if _form(old) != _form(new):
            yield Misfit(f"it reads {_shown(old)}, but the schema has {_shown(new)}", "keep this column as it was")
    if [*map(value_key, trained.classes)] != [*map(value_key, schema.classes)]:
        yield Misfit(f"its classes are {listed(trained.classes) or 'unnamed'}", "keep them")


def _with_layout(schema: DataSchema, data: Data, file: Path) -> DataSchema:
    """A model's schema. The options that would infer one may repeat it, and may choose the header and the group."""
    target, columns = schema.target, {name_key(column.name): column for column in schema.columns}
    assert target is not None
    contradicts = {"target": data.target and not _names_target(data.target, target)}
    for option, given, column in (("time", data.time, schema.time), ("exposure", data.exposure, schema.exposure)):
        contradicts[option] = given and (column is None or name_key(given) != name_key(column.name))
    contradicts["counts"] = data.counts and schema.loss != "poisson"
    for option in filter(contradicts.get, contradicts):
        raise ConfigError(
            f"{file}: it predicts {_outcome(schema)}",
            remedy=f"leave out --{option}, or {ANEW}",
            code="start.other-target",
        )
    if read := [name for name in _listed(data.ignore) if name_key(name) in columns]:
        raise ConfigError(
            f"{file}: it reads {listed(read)}",
            remedy=f"take that out of --ignore, or {ANEW}",
            code="start.reads-ignored-column",
        )
    categorical = {name_key(column.name) for column in (*schema.columns, target) if column.categories}
    if others := [name for name in _listed(data.categories) if name_key(name) not in categorical]:
        raise ConfigError(
            f"{file}: it has no categories of {listed(others)}",
            remedy=f"take that out of --categories, or {ANEW}",
            code="start.column-not-categorical",
        )
    values = schema.model_dump()
    if data.columns:
        values["header"] = names(data.columns)
    if data.group and name_key(data.group) != name_key(schema.group or ""):
        values["group"] = None if data.group.lower() == "none" else data.group
    return check(DataSchema, values, "settings")


def _listed(text: str | None) -> tuple[str, ...]:
    return tuple(names(text)) if text else ()


def _names_target(text: str, target: Column) -> bool:
    from p2pnode.sitedata.tables.schema.outcome_columns import NamedTarget  # it loads Arrow

    if target.above is None and name_key(text) == name_key(target.name):
        return True
    if target.events:
        named = NamedTarget.parse(text, is_event=True)
        events = named.events_among(target.categories)
        return (name_key(named.name), set(events)) == (name_key(target.name), set(target.events))
    name, _, threshold = text.rpartition(">")
    try:
        return (name_key(name), float(threshold)) == (name_key(target.name), target.above)
    except ValueError:
        return False


def _names(schema: DataSchema) -> list[str]:
    return [name_key(column.name) for column in schema.columns]


def _form(column: Column) -> tuple[object, ...]:
    return name_key(column.name), [*map(value_key, column.classes)], column.above, column.indicator


def _target(schema: DataSchema) -> tuple[object, ...] | None:
    if schema.target is None:
        return None
    periods = [name_key(column.name) for column in (schema.time, schema.exposure) if column is not None]
    return _form(schema.target), schema.loss, set(map(value_key, schema.target.events)), periods


def _outcome(schema: DataSchema) -> str:
    if schema.target is None or schema.loss is None:
        return _shown(schema.target)
    return f"{schema.target.name!r} ({outcome_words(schema)})"


def _kind(schema: DataSchema) -> str:
    layers = f" with layers of {', '.join(map(str, schema.hidden))}" * bool(schema.hidden)
    return "a linear model" if schema.model == "linear" else f"an MLP{layers}"


def _shown(column: Column | None) -> str:
    if column is None:
        return "the labels of a task"
    return f"{column.name!r} ({listed(column.classes) or 'a number'}{', with an indicator' * column.indicator})"
