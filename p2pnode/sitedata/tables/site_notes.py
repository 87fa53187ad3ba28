"""What a site should know of its own table, once a schema says how to read it.

The site's report has these notes. So they name columns and rows, and quote no text of a cell.
"""

from collections.abc import Iterator

import numpy as np
import pyarrow as pa

from p2pnode.config.data_schema import OTHER, Column, DataSchema, name_key
from p2pnode.errors import ConfigError
from p2pnode.sitedata.statistics import Numbers
from p2pnode.sitedata.tables import missing_values
from p2pnode.sitedata.tables.reading.values import Values
from p2pnode.sitedata.tables.schema.follow_up import may_be_entry
from p2pnode.sitedata.tables.schema.identifiers import repeated_patients
from p2pnode.sitedata.tables.schema.likely_designs import design_note
from p2pnode.sitedata.tables.schema.missing_codes import written
from p2pnode.sitedata.tables.schema.survey import Survey
from p2pnode.sitedata.wording import Doubt, counted, listed
from p2pnode.system.user_text import quoted_name

ROWS_PER_UNLISTED = 10
"""A column without listed categories is refused if it has so many rows for each of its different texts."""

_ROWS_MIN = 10
_MOST = 0.9
_SAMPLE_MAX = 20_000
"""Rows that are searched for copies."""


def of_table(values: Values, schema: DataSchema, rows: Numbers) -> Iterator[str]:
    """Notes that begin with the file's path. `rows` has the schema's `row_columns`."""
    assert schema.target is not None
    yield from missing_values.of_training(schema, {values.cells.path: rows[~np.isnan(rows[:, -1])]})
    for column, cells in (*zip(schema.columns, rows.T, strict=False), (schema.target, rows[:, -1])):
        yield from of_column(values, column, cells)
    if schema.loss == "cox" and not np.nansum(rows[:, -1]):
        yield (
            f"{values.cells.path}: no row ends in the event {listed(schema.target.events)}. Check the coding. Such "
            "rows add nothing to a Cox model, and under masks their site does not count among those that a sum needs"
        )
    yield from _delayed_entry(values, schema, rows)
    if design := design_note(values, schema, rows):
        yield Doubt.about(design.column, f"{values.cells.path}: {design}")
    if schema.group is None:
        yield from _repeats(values, schema.target.name, rows)


def of_column(values: Values, column: Column, cells: Numbers) -> Iterator[str]:
    """Signs that this table codes a column in another way than the schema's."""
    path = values.cells.path
    if column.other and (rows := values.cells.rows[cells == len(column.categories)].tolist()):
        yield f"{path}: column {column.name!r} counts as {OTHER!r} in {counted(len(rows), 'row')}: row {listed(rows)}"
    if column.categories or (not column.codes and np.nanmax(cells, initial=1) > 1):
        return
    found = np.unique(cells[~np.isnan(cells)])
    if found.tolist() == [1] and np.isnan(cells).sum() >= _ROWS_MIN:
        yield Doubt.about(
            column.name, f"{path}: column {column.name!r} is 1 or empty. If an empty cell means 0, fill it in"
        )
    if not column.codes or not (new := np.isin(cells, np.setdiff1d(found, column.codes))).any():
        return
    if len(column.codes) == 2 or (new.mean() > 0.1 and not np.isin(column.codes, found).all()):
        yield Doubt.about(
            column.name,
            f"{path}: column {column.name!r} has {listed([*map(written, found)])}, but the schema knows the codes "
            f"{listed([*map(str, column.codes)])}. If they mean the same, recode this file",
        )


def _unlisted(values: Values, column: Column, cells: Numbers) -> list[str]:
    texts = values.cells.column(column.name).filter(cells == len(column.categories)).cast(pa.string())
    return [text[:60] for text in texts.unique().to_pylist()]


def require_known_categories(values: Values, column: Column, cells: Numbers) -> None:
    """`other` is for rare values. It must not hide that a site spells all categories differently.

    Raises:
        ConfigError: if no row has a listed category, and many have other ones.
    """
    known = cells[~np.isnan(cells)]
    if column.other and len(known) >= ROWS_PER_UNLISTED and (known == len(column.categories)).all():
        unlisted = _unlisted(values, column, cells)
        if len(known) >= ROWS_PER_UNLISTED * len(unlisted):
            raise ConfigError(
                f"{values.cells.path}, column {column.name!r}: it has {listed(unlisted)}, but none of "
                f"{listed(column.categories)}",
                remedy="recode it; the schema of a new network can list `aliases`",
                code="table.no-known-category",
            )


def _delayed_entry(values: Values, schema: DataSchema, rows: Numbers) -> Iterator[str]:
    """Yields a note for each column that may be a time of entry. The bias stays if the schema leaves the column out."""
    if schema.time is None:
        return
    times, names = rows[:, len(schema.columns)], values.cells.names
    features = {
        name_key(one.name): cells for one, cells in zip(schema.columns, rows.T, strict=False) if not one.classes
    }
    outcome = {name_key(one.name) for one in schema.row_columns[len(schema.columns) :]}
    for name, key in zip(names, values.cells.keys, strict=True):
        if key in outcome:
            continue
        cells = features[key] if key in features else _unused_entries(values, name, times)
        if cells is not None and may_be_entry(name, cells, times, len(names)):
            ignore = (
                f". If it is not known at the start, add --ignore {quoted_name(name)}, or remove it from the schema"
            )
            yield Doubt.about(
                name,
                f"{values.cells.path}: column {name!r} stays within the follow-up time {schema.time.name!r}, so it may "
                "be a time of entry. This Cox model counts each row as at risk from time 0, so delayed entry biases "
                "its hazard ratios. If it is a time of entry, use the time since entry as --time"
                + (ignore if key in features else ""),
            )


def _unused_entries(values: Values, name: str, times: Numbers) -> Numbers | None:
    """Returns the numbers of a column that is no quantity of the schema, or None if they cannot be times of entry.

    An owner rightly leaves out the time of another event, such as a relapse. Rows without that event have an empty cell
    there, or their follow-up time.
    """
    try:
        survey = Survey([values], name)
    except ConfigError:
        return None
    return survey.numbers if survey.are_numbers and np.mean(survey.numbers < times) > _MOST else None


def _repeats(values: Values, target: str, rows: Numbers) -> Iterator[Doubt]:
    path, flattering = values.cells.path, "Training and test rows then share patients, which flatters the model"
    for name, column in zip(values.cells.names, values.cells.columns, strict=True):
        if repeated_patients(name, column):
            yield Doubt.about(
                name, f'{path}: column {name!r} repeats. {flattering}. Remedy: write group = "{name}" in the schema'
            )
            return
    sample = np.nan_to_num(rows[:_SAMPLE_MAX, :100], nan=2e38)
    different, times = np.unique(sample, axis=0, return_counts=True)
    # A few rows may be common by nature, as those of the patients without any exposure.
    is_widespread = (times > 1).sum() >= max(_ROWS_MIN, len(different) / 10)
    if is_widespread and (copies := len(sample) - len(different)) >= len(sample) / 10:
        counts = (np.unique(cells, return_counts=True)[1] for cells in different.T)
        alike = np.prod([((count * (count - 1)).sum() + 1) / len(different) ** 2 for count in counts])
        if len(different) > _ROWS_MIN and alike * len(sample) ** 2 < copies / 50:  # chance explains few of them
            yield Doubt.about(
                target,
                f"{path}: {copies:,} rows repeat other rows, so their {target!r} counts more than once. {flattering}. "
                "Remedy: remove the copies, or name the patients' column by --group",
            )
