"""The options that describe the sites' data: tables, their schema, and common statistics."""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field, fields
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal

import typer

from p2pnode.cli.console import print_status
from p2pnode.cli.options import names
from p2pnode.config.data_schema import DataSchema
from p2pnode.config.recipe_templates import RECIPES
from p2pnode.config.settings import check
from p2pnode.errors import ConfigError
from p2pnode.sitedata.schema_file import disclosure, load_schema
from p2pnode.sitedata.tables import schedule
from p2pnode.sitedata.wording import counted, listed
from p2pnode.training.registry import TaskDefaults

if TYPE_CHECKING:
    from p2pnode.cli.draft.genesis_options import Learning
    from p2pnode.node.runtime.task_setup import TaskSpec

_UNEQUAL = 2
"""Sites are unequal if one has more than so many times the rows of another."""

Decimal = Annotated[
    Literal["point", "comma"] | None, typer.Option(help="Decimal mark of the tables; default: as each file shows.")
]
Encoding = Annotated[
    str | None, typer.Option(help="Encoding of text tables that are not UTF-8, such as cp1251; default: Windows-1252.")
]
Compare = Annotated[
    bool | None, typer.Option(help="Each site also trains alone, to see whether joining helped; default: for tables.")
]
RecipeForData = Annotated[
    str | None,
    typer.Option(
        help=f"Protocol and aggregation of a step: {', '.join(RECIPES)}. Default: trimmed; consensus for scripts, "
        "tables, --standardize, --balance, --overlap and --keep-best."
    ),
]


@dataclass(frozen=True)
class Layout:
    """What to know of tables to infer their schema."""

    target: Annotated[
        str | None, typer.Option(help="Column to predict; 'NAME>NUMBER' makes two classes of its numbers.")
    ] = None
    columns: Annotated[
        str | None, typer.Option(help="Column names, a list: of tables without a header, or of your data frames.")
    ] = None
    ignore: Annotated[str | None, typer.Option(help="Columns to leave out, a list.")] = None
    categories: Annotated[str | None, typer.Option(help="Columns whose values are categories, a list.")] = None
    model: Annotated[Literal["linear", "mlp"] | None, typer.Option(help="Model of tables; default: linear.")] = None
    decimal: Decimal = None
    encoding: Encoding = field(default=None, kw_only=True)
    group: Annotated[
        str | None,
        typer.Option(help="Column that identifies a patient, whose rows are not split; or none. Default: inferred."),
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
    schema: Annotated[Path | None, typer.Option(help="Data schema, from `p2pnode schema`; default: inferred.")] = None
    classes: Annotated[
        str | None, typer.Option(help="Class names of your own task, a list, in the order of the model's outputs.")
    ] = None
    standardize: Annotated[
        bool, typer.Option("--standardize", help="Scale and impute your own task's features by common statistics.")
    ] = False


@dataclass(frozen=True)
class DataPlan:
    """What the options on data decide.

    Args:
        sites: for each table, entries for the `node.toml` of its site. Files are `Path`s.
        rows: for each table, its training rows.
        class_counts: the training rows of each class in all tables.
    """

    recipe: str
    schema: DataSchema | None = None
    sites: Sequence[dict[str, Any]] = field(default_factory=list)
    rows: Sequence[int] = ()
    private: bool = False
    class_counts: Sequence[int] = ()

    @property
    def defaults(self) -> TaskDefaults | None:
        """Training settings for tables."""
        if self.schema is None or self.schema.target is None:
            return None
        local_steps = RECIPES[self.recipe].local_steps if self.recipe in RECIPES else 1
        return schedule.defaults(self.schema, local_steps, private=self.private)

    @property
    def clip(self) -> float | None:
        """The default of --clip."""
        return None if self.schema is None else schedule.clip(self.schema, private=self.private)

    def average_samples(self, learning: "Learning", f: int, rule: str | None, *, masked: bool = False) -> float | None:
        """The genesis' setting. Unequal tables get weights where that is exact and weakens no defence, else a note."""
        if learning.average_samples is not None or not self.rows or max(self.rows) <= _UNEQUAL * min(self.rows):
            return learning.average_samples or None
        average = round(sum(self.rows) / len(self.rows))
        sizes = f"the sites train on {min(self.rows):,} to {max(self.rows):,} rows"
        weighable = self.recipe == "consensus" and not self.private
        if weighable and not f and rule is None:
            how = "as in a pooled analysis, and states their number to its peers"
            if masked:
                how = "but only up to the common bound on an update's length"
            print_status(
                "[yellow]note[/]",
                f"{sizes}, so each counts by its rows, {how}. With --average-samples 0 all count alike",
            )
            return float(average)
        remedy = "adjust them to a site's patients by `p2pnode predict --calibrate TABLE`"
        if weighable:
            limit = ", up to a third of the weight for any f sites" if f else ""
            limit = ", but none more than the median site" if f and masked else limit
            remedy = f"--average-samples {average} counts sites by their rows{limit}. Or {remedy}"
        print_status(
            "[yellow]note[/]", f"{sizes}, but count alike, so predictions lean towards small sites. Remedy: {remedy}"
        )
        return None


def plan_data(data: Data, learning: "Learning", recipe: str | None, spec: "TaskSpec | None") -> DataPlan:
    """Find the schema, check all tables against it, and tell the owner.

    Raises:
        ConfigError: if options contradict each other, or a table does not fit.
    """
    schema = None if data.schema is None else load_schema(data.schema)
    if schema is not None:
        _refuse(data, ("target", "columns", "ignore", "categories", "classes", "group"), "--schema decides this")
    if data.table or (schema is not None and schema.target is not None):
        plan = _plan_tables(data, learning, recipe or "consensus", schema)
    else:
        of_tables = "target", "ignore", "categories", "model", "decimal", "encoding", "group", "test_table"
        _refuse(data, of_tables, "there is no --table")
        if spec is None:
            _refuse(data, ("schema", "columns", "classes", "standardize"), "it is for tables and your own --task")
        schema = _own_schema(data, schema or (spec.schema if spec and learning.privacy is None else None))
        scores = learning.keep_best or learning.stop_after or learning.score_every
        agrees = learning.balance or scores or (schema is not None and schema.statistics == "agreed")
        plan = DataPlan(recipe or ("consensus" if agrees else "trimmed"), schema)
    if plan.schema is not None and (plan.schema.columns or plan.schema.classes or plan.schema.statistics):
        print_status("[bold]shared[/]", disclosure(plan.schema))
    return plan


def _refuse(options: "Data | Learning", unwanted: Sequence[str], reason: str) -> None:
    for option in fields(options):
        if option.name in unwanted and getattr(options, option.name) not in (option.default, []):
            raise ConfigError(f"--{option.name.replace('_', '-')}: {reason}. Remedy: leave it out")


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
    from p2pnode.sitedata.tables.inference import Hints, infer_schema

    if not layout.target:
        raise ConfigError("--target is missing. Remedy: name the column to predict")
    header, ignore, categories = (
        names(one) if one else () for one in (layout.columns, layout.ignore, layout.categories)
    )
    hints = Hints(layout.target, header, ignore, categories, layout.decimal, layout.encoding, layout.group)
    schema, notes = infer_schema(tables, hints)
    for note in notes:
        print_status("[yellow]note[/]", note)
    return schema.with_model(layout.model)


def check_tables(schema: DataSchema, data: Data) -> list[bytes]:
    """Read each table as its node will, and print what is there. Returns the statistics of each."""
    return _checked_tables(schema, data)[0]


def _checked_tables(schema: DataSchema, data: Data) -> tuple[list[bytes], list[int], list[int]]:
    """The statistics and the number of training rows of each table, and the training rows of each class in all."""
    from p2pnode.sitedata.statistics import report
    from p2pnode.sitedata.tables.rows import load_table, quantities, target_of
    from p2pnode.sitedata.tables.sharing import of_enough_rows

    target, reports, sizes = target_of(schema), [], []
    counts_of = Counter[float]()
    print_status("[bold]target[/]", f"{target.name!r}: {listed(target.classes) or 'a number'}")
    for kind, having in (("numbers", False), ("categories", True)):
        if found := [one.name for one in schema.columns if bool(one.categories) == having]:
            print_status(f"[bold]{kind}[/]", listed(found))
    for path, test in _files(data):
        table = load_table(schema, path, test, data.decimal, data.encoding)
        counts = f"{table.samples:,} rows, trains on {len(table.train):,}, tests on {len(table.test):,}"
        empty = sum(int((rows != rows).sum()) for rows in (table.train, table.test))
        print_status("[bold]table[/]", f"{path}: {counts}; {counted(empty, 'empty cell')}")
        for note in table.notes:
            print_status("[yellow]note[/]", note)
        reports.append(report([of_enough_rows(cells) for cells in quantities(table.train, schema)]))
        sizes.append(len(table.train))
        counts_of.update(table.train[:, -1].tolist() if target.classes else ())
    return reports, sizes, [counts_of[number] for number in range(len(target.classes))] if sizes else []


def _note_rare_values(schema: DataSchema, data: Data) -> None:
    """The owner of a schema's file decides what it shares, but learns where it departs from the rule."""
    from p2pnode.sitedata.tables.rows import open_table
    from p2pnode.sitedata.tables.sharing import exceptions

    if data.table and any(column and column.categories for column in (*schema.columns, schema.target)):
        for note in exceptions(schema, [open_table(path, schema, data.decimal, data.encoding) for path in data.table]):
            print_status("[yellow]note[/]", note)


def _files(data: Data) -> list[tuple[Path, Path | None]]:
    tables, tests = data.table or [], data.test_table
    if tests and len(tests) != len(tables):
        raise ConfigError(f"--test-table: {len(tests)} files for {len(tables)} tables. Remedy: give one for each")
    return [(table, tests[i] if tests else None) for i, table in enumerate(tables)]


def _plan_tables(data: Data, learning: "Learning", recipe: str, schema: DataSchema | None) -> DataPlan:
    _refuse(learning, ("task", "data_dir", "alpha", "start"), "the tables are the task, and each is one site's data")
    _refuse(data, ("classes",), "the target of a table has the classes")
    if schema is not None and schema.target is None:
        raise ConfigError(f"{data.schema}: no [target]. Remedy: write the schema of tables with `p2pnode schema`")
    if learning.privacy is not None and (schema is None or (schema.quantities and schema.statistics != "schema")):
        raise ConfigError(
            "--privacy: inferred categories and statistics would reveal single rows. Remedy: write a file for --schema "
            'with `p2pnode schema`, and put in statistics = "schema" and public categories, centres and scales'
        )
    schema = (schema or inferred_schema(data.table or [], data)).with_model(data.model)
    reports, sizes, class_counts = _checked_tables(schema, data)
    if data.schema is not None:
        _note_rare_values(schema, data)
    values = schema.model_dump()
    if schema.statistics is None and schema.quantities:
        values["statistics"] = "agreed"
        if reports and recipe in RECIPES and not RECIPES[recipe].consensus:
            _fix_statistics(values, schema, reports)
    sites = [
        {
            "table": path.resolve(),
            "test_table": test and test.resolve(),
            "decimal": data.decimal,
            "encoding": data.encoding,
        }
        for path, test in _files(data)
    ]
    checked = check(DataSchema, values, data.schema or "settings")
    return DataPlan(recipe, checked, sites, sizes, private=learning.privacy is not None, class_counts=class_counts)


def _fix_statistics(values: dict[str, Any], schema: DataSchema, reports: Sequence[bytes]) -> None:
    """Put the statistics of the tables at hand into a schema's values, for a recipe that cannot agree on any."""
    from p2pnode.sitedata.statistics import Scaler, combine

    scaler = Scaler.of_result(combine(reports, 0))
    columns = {column["name"]: column for column in (*values["columns"], values["target"])}
    for column, centre, scale in zip(schema.quantities, scaler.centre, scaler.scale, strict=True):
        columns[column.name] |= {"centre": centre, "scale": scale}
    values["statistics"] = "schema"
