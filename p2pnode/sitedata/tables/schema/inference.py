"""Infers a data schema from table files, as a draft that the tables' owner reads and edits."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from p2pnode.config.data_schema import Column, DataSchema, name_key
from p2pnode.config.settings import check
from p2pnode.errors import ConfigError
from p2pnode.sitedata.schema_file import SCHEMA_BYTES_MAX, bytes_of, require_small
from p2pnode.sitedata.tables.reading.cells import INPUTS_MAX, require_few_inputs
from p2pnode.sitedata.tables.reading.files import read_cells
from p2pnode.sitedata.tables.reading.values import DecimalMark, Values
from p2pnode.sitedata.tables.schema.column_inference import ColumnInference
from p2pnode.sitedata.tables.schema.listed_columns import whole_names
from p2pnode.sitedata.tables.schema.outcome_columns import NamedTarget, period_column
from p2pnode.sitedata.tables.schema.survey import FEW, Survey
from p2pnode.sitedata.wording import listed


@dataclass(frozen=True)
class Hints:
    """Holds what the owner of the tables has stated about them, to guide the inference of a schema.

    Args:
        target: the column to predict. `NAME>NUMBER` splits a column of numbers into two classes at this threshold.
        header: the column names for files that have no header row.
        ignore: the columns to leave out.
        categories: the columns to treat as categories, whatever their cells look like.
        decimal: the decimal mark of the files. With None, it is inferred.
        encoding: the encoding of text files that are not UTF-8.
        group: the column that identifies a patient. "none" says that there is no such column, and None lets the
            inference look for one.
        time: the column with the follow-up time, for a Cox model. The target is then the column of the event, and
            `NAME=VALUE` can say which value is the event.
        counts: whether the target is a count, for a Poisson model.
        exposure: the column with the exposure of a count, such as the time at risk. It implies `counts`.
    """

    target: str
    header: Sequence[str] = ()
    ignore: Sequence[str] = ()
    categories: Sequence[str] = ()
    decimal: DecimalMark | None = None
    encoding: str | None = None
    group: str | None = None
    time: str | None = None
    counts: bool = False
    exposure: str | None = None


def infer_schema(paths: Sequence[Path], hints: Hints) -> tuple[DataSchema, list[str]]:
    """Infers one schema that fits all these table files, and returns it together with notes that explain its guesses.

    The schema has no centres or scales. All members will see it, so it lists only those values of the tables that the
    module `sharing` allows. The notes may quote any value, and are meant for the tables' owner alone.

    Raises:
        ConfigError: if a file cannot be read or lacks a column that another file has, if the hints do not fit the
            files, or if the schema would pass a limit.
    """
    named = NamedTarget.parse(hints.target, is_event=hints.time is not None)
    wanted = list(dict.fromkeys((named.name, hints.target)))
    files = [Values(read_cells(path, wanted, [hints.header], hints.encoding), hints.decimal) for path in paths]
    if files[0].cells.has(hints.target):
        named = NamedTarget(hints.target)
    names: dict[str, str] = {}
    for file in files:
        file.cells.column(named.name)
        for name in filter(None, file.cells.names):
            names.setdefault(name_key(name), name)
    ignore, categories = (whole_names(parts, names.values()) for parts in (hints.ignore, hints.categories))
    hints = replace(hints, ignore=ignore, categories=categories)
    for name in (*hints.ignore, *hints.categories):
        if name_key(name) not in names:
            raise ConfigError(
                f"no table has a column {name!r}",
                remedy=f"choose among {listed([*names.values()])}",
                code="schema.unknown-column",
            )
    of_target = Survey(files, names.pop(name_key(named.name)))
    outcome = _outcome(files, hints, named, names)
    guess = ColumnInference(files, names, categories=categories, ignore=ignore, group=hints.group)
    if hints.time is not None:
        target = guess.event(of_target, named)
    else:
        target = guess.target(of_target, named.above, is_count=bool(outcome))
    columns = _features(files, guess, names.values())
    if not columns:
        reasons = "".join(f"{note}\n" for note in guess.notes[: 2 * FEW])
        raise ConfigError(
            f"{reasons}{paths[0]}: no column to learn from",
            remedy="add columns of numbers or categories",
            code="schema.no-features",
        )
    values = {"target": target, "columns": columns, "header": hints.header, "group": guess.group, **outcome}
    if not outcome:
        guess.suggest_outcome()
    elif "time" in outcome:
        guess.check_follow_up(outcome["time"])
    if guess.coded:
        guess.notes.append(
            f"the whole numbers in {listed(guess.coded)} count as quantities. If they are codes without an order, add "
            "--categories with these columns"
        )
    schema = check(DataSchema, values, paths[0])
    require_small(schema.row_columns, paths[0])
    return schema, guess.notes


def _features(files: Sequence[Values], guess: ColumnInference, names: Iterable[str]) -> list[Column]:
    """Infers the features one by one.

    Raises:
        ConfigError: as soon as they pass the limit of a table's inputs or of a schema's size.
    """
    longest = max((file.cells for file in files), key=lambda cells: len(cells.rows))
    columns, inputs, size = [], 0, 0
    for column in filter(None, map(guess.feature, names)):
        columns.append(column)
        inputs, size = inputs + column.width, size + bytes_of(column)
        if inputs * len(longest.rows) > INPUTS_MAX or size > SCHEMA_BYTES_MAX:
            require_few_inputs(longest, columns)
            require_small(columns, files[0].cells.path)
    return columns


def _outcome(files: Sequence[Values], hints: Hints, target: NamedTarget, names: dict[str, str]) -> dict[str, Any]:
    """Returns the schema's entries `loss`, and `time` or `exposure`, for a Cox or Poisson model. Other models get no
    entries.

    It removes the column of the time or exposure from `names`, which holds the candidates for features.

    Raises:
        ConfigError: if the hints contradict each other, or if a file lacks the column of the time or exposure.
    """
    is_count = hints.counts or hints.exposure is not None
    if is_count and hints.time is not None:
        raise ConfigError(
            "--time is for the time to an event, but the target is a count",
            remedy="give either --time, or --counts with any time at risk as --exposure",
            code="schema.time-with-counts",
        )
    if is_count and (target.above is not None or name_key(target.name) in map(name_key, hints.categories)):
        raise ConfigError(
            f"--target {hints.target}: a count has no classes",
            remedy="leave out `>` and --categories",
            code="schema.classes-with-counts",
        )
    entries: dict[str, Any] = {"loss": "poisson"} if is_count else {} if hints.time is None else {"loss": "cox"}
    for entry, name in (("time", hints.time), ("exposure", hints.exposure)):
        if name is None:
            continue
        if name_key(name) in map(name_key, (target.name, *hints.ignore, *hints.categories)):
            raise ConfigError(
                f"--{entry} {name}: --target, --ignore or --categories names it, too",
                remedy="give it one role",
                code="schema.column-has-two-roles",
            )
        survey = Survey(files, name)
        entries[entry] = period_column(survey, f"--{entry}").model_copy(update={"name": names.pop(name_key(name))})
    return entries
