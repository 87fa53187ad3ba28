"""The options that describe the sites' data: tables, their schema, and common statistics."""

import shlex
from collections.abc import Sequence
from dataclasses import dataclass, field, fields, replace
from pathlib import Path
from secrets import token_bytes
from typing import TYPE_CHECKING, Annotated, Any, Literal

import typer

from p2pnode.cli.console import print_notes, print_status
from p2pnode.cli.flags import Repeated
from p2pnode.cli.options import names
from p2pnode.config.data_schema import MAGNITUDE_MAX, DataSchema, is_of_tables
from p2pnode.config.identity.keys import NodeKey
from p2pnode.config.recipe_templates import RECIPES
from p2pnode.config.settings import check
from p2pnode.config.settings.declaration import Choices
from p2pnode.config.settings.table import require_compatible
from p2pnode.config.settings.training import WITH_PRIVACY, TrainingFields
from p2pnode.errors import ConfigError
from p2pnode.findings import Finding, Refusal
from p2pnode.sitedata.picture_folders import NO_TABLE, refuse_pictures
from p2pnode.sitedata.schema_file import load_schema, outcome_words
from p2pnode.sitedata.tables.schedule import TABLE_DEFAULTS
from p2pnode.sitedata.wording import Doubt, listed
from p2pnode.training.tasks.registry import TASKS

if TYPE_CHECKING:
    from p2pnode.node.runtime.task_setup import TaskSpec
    from p2pnode.sitedata.statistics import Scaler
    from p2pnode.sitedata.tables.rows import SiteTable

Decimal = Annotated[
    Literal["point", "comma"] | None, typer.Option(help="Decimal mark of the tables; default: as each file shows.")
]
Encoding = Annotated[
    str | None, typer.Option(help="Encoding of text tables that are not UTF-8, such as cp1251; default: Windows-1252.")
]
Confirm = Annotated[
    list[str] | None, typer.Option(help="A column that is right, although a note doubts it. Repeat it for each one.")
]
Compare = Annotated[
    bool | None, typer.Option(help="Each site also trains alone, to see whether joining helped; default: for tables.")
]

_FILES_OF_TASKS = ("*-ubyte*", "*.bin", "cifar-10-batches-bin")
"""What the built-in tasks read. A folder of several data sets may hold these beside pictures."""

_OF_OUTCOMES = ("time", "counts", "exposure")


def _several_targets(*targets: str) -> Refusal:
    typed = " ".join(f"--target {shlex.quote(one)}" for one in targets)
    remedy = (
        "give one --target, and name the other outcomes by --ignore, so that they do not become features. Train a "
        "network for each outcome"
    )
    return Refusal(Finding("command.several-values", "bad", f"{typed}: a network predicts one column", remedy))


def _one_target(targets: list[str]) -> str:
    if len(set(targets)) > 1:
        raise _several_targets(*targets)
    return targets[0]


@dataclass(frozen=True)
class Layout:
    """What to know of tables to infer their schema."""

    target: Annotated[
        str | None,
        typer.Option(help="Column to predict; 'NAME>NUMBER' makes two classes of its numbers."),
        Repeated(_one_target),
    ] = None
    columns: Annotated[
        str | None,
        typer.Option(help="Column names, a list: of tables without a header, or of your data frames."),
        Repeated(),
    ] = None
    ignore: Annotated[str | None, typer.Option(help="Columns to leave out, a list."), Repeated()] = None
    categories: Annotated[str | None, typer.Option(help="Columns whose values are categories, a list."), Repeated()] = (
        None
    )
    model: Annotated[Literal["linear", "mlp"] | None, typer.Option(help="Model of tables; default: linear.")] = None
    decimal: Decimal = None
    encoding: Encoding = field(default=None, kw_only=True)
    group: Annotated[
        str | None,
        typer.Option(help="Column that identifies a patient, whose rows are not split; or none. Default: inferred."),
    ] = field(default=None, kw_only=True)
    time: Annotated[
        str | None,
        typer.Option(help="Column with the follow-up time, for a Cox model. --target 'NAME=VALUE' names its event."),
    ] = field(default=None, kw_only=True)
    counts: Annotated[bool, typer.Option("--counts", help="The target is a count, for a Poisson model.")] = field(
        default=False, kw_only=True
    )
    exposure: Annotated[
        str | None, typer.Option(help="Column with the time at risk of a count. It implies --counts.")
    ] = field(default=None, kw_only=True)


@dataclass(frozen=True)
class Data(Layout):
    """The sites' data."""

    table: Annotated[
        list[Path] | None, typer.Option(help="A site's table: CSV, TSV, xlsx or Parquet. Repeat it for each site.")
    ] = None
    test_table: Annotated[
        list[Path] | None, typer.Option(help="Test rows, one file for each --table; default: a quarter of its rows.")
    ] = None
    confirm: Confirm = field(default=None, kw_only=True)
    schema: Annotated[Path | None, typer.Option(help="Data schema, from `p2pnode schema`; default: inferred.")] = None
    classes: Annotated[
        str | None,
        typer.Option(help="Class names of your own task, a list, in the order of the model's outputs."),
        Repeated(),
    ] = None
    standardize: Annotated[
        bool, typer.Option("--standardize", help="Scale and impute your own task's features by common statistics.")
    ] = False


@dataclass(frozen=True)
class DataPlan:
    """What the options on data decide.

    Args:
        sites: for each table, entries for the `node.toml` of its site. Files are `Path`s.
        rows: for each table, its training rows, or their persons if `--privacy` protects these.
        class_counts: the training rows of each class in all tables.
        doubts: those about the tables together, which no node can raise.
    """

    schema: DataSchema | None = None
    sites: Sequence[dict[str, Any]] = field(default_factory=list)
    rows: Sequence[int] = ()
    class_counts: Sequence[int] = ()
    doubts: Sequence[Doubt] = ()

    @property
    def is_of_tables(self) -> bool:
        return is_of_tables(self.schema)


def given_schema(data: Data) -> DataSchema | None:
    """The content of `--schema`.

    Raises:
        ConfigError: if the file is wrong, or another option contradicts it.
    """
    if data.schema is None:
        return None
    schema = load_schema(data.schema)
    _refuse(
        data, ("target", "columns", "ignore", "categories", "classes", "group", *_OF_OUTCOMES), "--schema decides this"
    )
    return schema


def plan_own_data(data: Data, chosen: Choices, schema: DataSchema | None, spec: TaskSpec | None) -> DataPlan:
    """The plan of a task or a script.

    Raises:
        ConfigError: if an option is only for tables, or only for the user's own code.
    """
    refuse_unread_pictures(chosen)
    of_tables = "target", "ignore", "categories", "model", "decimal", "encoding", "group", "test_table", *_OF_OUTCOMES
    _refuse(data, (*of_tables, "confirm"), "there is no --table")
    if spec is None:
        _refuse(data, ("schema", "columns", "classes", "standardize"), "it is for tables and your own code")
    own = _own_schema(data, schema or (spec.schema if spec and chosen.privacy is None else None))
    if data.standardize and own is not None and own.statistics == "agreed":
        stated = 'state each centre and scale in a --schema with statistics = "schema"'
        if chosen.privacy is not None:
            cause = "the sites would reveal their exact means, which --privacy does not cover"
            raise ConfigError(
                f"--standardize: {cause}", remedy=f"leave it out, or {stated}", code="statistics.not-private"
            )
        if chosen.recipe in RECIPES and not chosen.rounds:
            cause = f"nodes of {chosen.recipe} cannot agree on statistics"
            raise ConfigError(
                f"--standardize: {cause}",
                remedy=f"choose --recipe consensus, or {stated}",
                code="statistics.need-consensus",
            )
    return DataPlan(own)


def refuse_unread_pictures(chosen: Choices) -> None:
    """Check that `--data-dir` is no folder of pictures for a built-in task, which would train on other data.

    Raises:
        ConfigError: if it is.
    """
    is_inherited = bool(chosen.given) and "data_dir" not in chosen.given
    if chosen.data_dir is None or is_inherited or chosen.task not in TASKS:
        return
    if not any(any(chosen.data_dir.glob(pattern)) for pattern in _FILES_OF_TASKS):
        refuse_pictures(chosen.data_dir, f"the built-in task {chosen.task} does not read them")


def _refuse(options: Data, unwanted: Sequence[str], reason: str) -> None:
    for option in fields(options):
        if option.name in unwanted and getattr(options, option.name) not in (option.default, []):
            raise ConfigError(
                f"--{option.name.replace('_', '-')}: {reason}", remedy="leave it out", code="option.not-applicable"
            )


def _own_schema(data: Data, known: DataSchema | None) -> DataSchema | None:
    values = {} if known is None else known.model_dump()
    if data.columns:
        values |= {"columns": [{"name": name} for name in names(data.columns)], "shape": None}
    if data.classes:
        values["classes"] = names(data.classes)
    if data.standardize:
        values.setdefault("statistics", "agreed")
    return check(DataSchema, values, "settings") if values else None


def inferred_schema(tables: Sequence[Path], layout: Layout) -> DataSchema:
    """The schema of these tables. Prints its guesses."""
    from p2pnode.sitedata.tables.schema.inference import Hints, infer_schema

    for table in tables:  # first, as pictures have no column that --target could name
        refuse_pictures(table, NO_TABLE)
    if not layout.target:
        raise ConfigError("--target is missing", remedy="name the column to predict", code="option.target-missing")
    header, ignore, categories = (
        names(one) if one else () for one in (layout.columns, layout.ignore, layout.categories)
    )
    hints = Hints(layout.target, header, ignore, categories, layout.decimal, layout.encoding, layout.group)
    hints = replace(hints, time=layout.time, counts=layout.counts, exposure=layout.exposure)
    try:
        schema, notes = infer_schema(tables, hints)
    except ConfigError:
        if tables and _lists_columns(layout.target, tables[0], header, layout.encoding):
            raise _several_targets(layout.target) from None
        raise
    print_notes(*notes)
    return schema.with_model(layout.model)


def _lists_columns(target: str, table: Path, header: Sequence[str], encoding: str | None) -> bool:
    """Whether a target is a list of the table's columns, and not the name of one column that has a comma."""
    from p2pnode.sitedata.tables.reading.files import read_cells

    parts = [part for part in names(target) if part]
    if len(parts) < 2:
        return False
    columns = [part.partition(">")[0].strip() for part in parts]
    try:
        cells = read_cells(table, [*parts, *columns], [header], encoding)
    except ConfigError:
        return False
    found = (cells.has(part) or cells.has(column) for part, column in zip(parts, columns, strict=True))
    return all(found) and not cells.has(target)


def check_tables(schema: DataSchema, data: Data) -> list[bytes]:
    """Read each table as its node will, and print what is there. Returns the statistics of each."""
    return _checked_tables(schema, data, private=False)[0]


def _checked_tables(schema: DataSchema, data: Data, *, private: bool) -> tuple[list[bytes], list[SiteTable]]:
    """The statistics and the rows of each table."""
    from p2pnode.cli.draft.table_overview import TableOverview
    from p2pnode.sitedata.statistics import report
    from p2pnode.sitedata.tables.rows import load_table, quantities, target_of
    from p2pnode.sitedata.tables.schema.sharing import of_enough_rows

    target, reports, tables = target_of(schema), [], []
    print_status("[bold]target[/]", f"{target.name!r}: {outcome_words(schema)}")
    for kind, having in (("numbers", False), ("categories", True)):
        if found := [one.name for one in schema.columns if bool(one.categories) == having]:
            print_status(f"[bold]{kind}[/]", listed(found))
    overview = TableOverview(schema, owners_schema=data.schema is not None)
    for path, test in _files(data):
        table = load_table(schema, path, test, data.decimal, data.encoding, by_schema=not private)
        overview.add(table, path, test)
        reports.append(report([of_enough_rows(cells) for cells in quantities(table.train, schema)]))
        tables.append(table)
    overview.print_notes()
    if not private and schema.model == "linear":
        overview.print_request(data.confirm or ())
    return reports, tables


def _note_rare_values(schema: DataSchema, data: Data) -> None:
    """The owner of a schema's file decides what it shares, but learns where it departs from the rule."""
    from p2pnode.sitedata.tables.rows import open_table
    from p2pnode.sitedata.tables.schema.sharing import exceptions

    if data.table and any(column.categories for column in schema.row_columns):
        print_notes(*exceptions(schema, [open_table(path, schema, data.decimal, data.encoding) for path in data.table]))


def _files(data: Data) -> list[tuple[Path, Path | None]]:
    tables, tests = data.table or [], data.test_table
    if tests and len(tests) != len(tables):
        raise ConfigError(
            f"--test-table: {len(tests)} files for {len(tables)} tables",
            remedy="give one for each",
            code="option.test-table-count",
        )
    return [(table, tests[i] if tests else None) for i, table in enumerate(tables)]


def plan_tables(
    data: Data, chosen: Choices, schema: DataSchema | None, spent: float = 0.0, key: NodeKey | None = None
) -> DataPlan:
    """Find the schema, check all tables against it, and tell the owner. `spent` and `key` are as in `draft_network`.

    Raises:
        ConfigError: if options contradict each other, or a table does not fit.
    """
    from p2pnode.sitedata.statistics import Scaler, combine
    from p2pnode.sitedata.tables.doubts import between_tables
    from p2pnode.sitedata.tables.rows import target_of

    _refuse(data, ("classes",), "the target of a table has the classes")
    if data.standardize:
        print_notes("--standardize: it has no effect, as the schema scales tables")
    if schema is not None and schema.target is None:
        raise ConfigError(
            f"{data.schema}: no [target]",
            remedy="write the schema of tables with `p2pnode schema`",
            code="schema.no-target",
        )
    private = chosen.privacy is not None
    is_inferred = schema is None
    schema = (schema or inferred_schema(data.table or [], data)).with_model(data.model)
    require_compatible(chosen | {"facts": replace(chosen.facts, schema=schema)})
    schema = _without_traces(schema, data) if private and is_inferred else schema
    reports, tables = _checked_tables(schema, data, private=private)
    if data.schema is not None or chosen.start is not None:
        _note_rare_values(schema, data)
    values = schema.model_dump()
    if schema.statistics is None and schema.quantities and chosen.start is None:
        values["statistics"] = "agreed"
        if private:
            scaler, values["scales_noise"] = _private_statistics(schema, tables, chosen, spent, key)
            _fix_statistics(values, schema, scaler)
        elif reports and not chosen.rounds:
            _fix_statistics(values, schema, Scaler.of_result(combine(reports, 0)))
    sites = [
        {
            "table": path.resolve(),
            "test_table": test and test.resolve(),
            "decimal": data.decimal,
            "encoding": data.encoding,
            "confirm": data.confirm or None,
        }
        for path, test in _files(data)
    ]
    checked = check(DataSchema, values, data.schema or "settings")
    if not tables:
        return DataPlan(checked)
    classes = range(len(target_of(schema).classes))
    class_counts = [sum(int((one.train[:, -1] == number).sum()) for one in tables) for number in classes]
    rows = [round(one.shares_of_persons.sum()) if private else len(one.train) for one in tables]
    trained = {path: one.train for (path, _), one in zip(_files(data), tables, strict=True)}
    return DataPlan(checked, sites, rows, class_counts, between_tables(schema, trained, data.confirm or ()))


def _without_traces(schema: DataSchema, data: Data) -> DataSchema:
    from p2pnode.sitedata.tables.rows import open_table
    from p2pnode.sitedata.tables.schema.private_schema import without_traces

    files = [open_table(path, schema, data.decimal, data.encoding) for path in data.table or ()]
    ignore, categories = (names(one) if one else () for one in (data.ignore, data.categories))
    return without_traces(schema, files, ignore, categories, has_named_group=data.group is not None)


def _private_statistics(
    schema: DataSchema, tables: Sequence[SiteTable], chosen: Choices, spent: float, key: NodeKey | None
) -> tuple[Scaler, float]:
    """Returns noisy statistics of the tables at hand, and their noise multiplier. The other sites send none.

    Raises:
        ConfigError: if there is no table, or the noise hides the outcome or most columns.
    """
    import numpy as np

    from p2pnode.sitedata.statistics import Scaler
    from p2pnode.sitedata.tables.rows import quantities
    from p2pnode.training.differential_privacy import scales

    stated = 'write statistics = "schema" into a --schema, with a centre and a scale for each column of numbers'
    if not tables:
        raise ConfigError(
            "--privacy: the sites send no statistics of their columns",
            remedy=f"add --table, or {stated}",
            code="statistics.not-stated",
        )
    budget = {"privacy": chosen.privacy, "delta": chosen.delta or WITH_PRIVACY["delta"]}
    check(TrainingFields, TABLE_DEFAULTS.schedule(None, {}) | budget, "settings")  # The genesis would do so too late.
    noise = scales.scales_noise(budget["privacy"], budget["delta"], spent if spent < chosen.privacy else 0.0)
    columns = quantities(np.concatenate([one.train for one in tables]), schema)
    secret = token_bytes(32) if key is None else key.secret("p2pnode 2027 noise of a schema's scales", b"")
    found = scales.noisy_scales(columns, np.concatenate([one.shares_of_persons for one in tables]), noise, secret)
    if hidden := [column for column, scale in zip(schema.quantities, found, strict=True) if scale is None]:
        text = f"--privacy: the noise hides the few numbers in {listed([one.name for one in hidden])}"
        remedy = f"choose a larger ε, let a site with more rows found the network, or {stated}"
        if 2 * len(hidden) > len(found) or any(one not in schema.columns for one in hidden):
            raise ConfigError(f"{text}, so they get no scale", remedy=remedy, code="privacy.unscaled")
        text += ", so the model will not use them"
        print_notes(Finding("privacy.unscaled", "note", text, remedy))
    return Scaler(*zip(*(one or (0.0, MAGNITUDE_MAX) for one in found), strict=True)), noise


def _fix_statistics(values: dict[str, Any], schema: DataSchema, scaler: Scaler) -> None:
    """Put the statistics of the tables at hand into a schema's values, for a network that cannot agree on any."""
    entries = (*values["columns"], values.get("exposure"), values["target"])
    columns = {column["name"]: column for column in filter(None, entries)}
    for column, centre, scale in zip(schema.quantities, scaler.centre, scaler.scale, strict=True):
        columns[column.name] |= {"centre": centre, "scale": scale}
    values["statistics"] = "schema"
