"""A table's rows in the terms of a schema: checked, split into training and test rows, and encoded for the model."""

from dataclasses import dataclass
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from p2pnode.config.data_schema import Column, DataSchema, name_key
from p2pnode.errors import ConfigError
from p2pnode.sitedata.statistics import Numbers, Scaler
from p2pnode.sitedata.tables.files import read_cells
from p2pnode.sitedata.tables.values import DecimalMark, Values
from p2pnode.sitedata.wording import listed

INPUTS_MAX = 250_000_000
"""Rows times inputs of the model, where each category is one: 1 GB."""

SCALED_MAX = 10.0
"""A model sees a feature at most so many scales from its centre, so that one wrong cell cannot ruin a step."""

_CODES = (-9999, -999, -99, -9, -1, 0, 99, 999, 9999)
"""Numbers that people write for a missing value."""


@dataclass(frozen=True, eq=False)
class SiteTable:
    """A site's rows. Each has the values of the schema's columns, then that of the target; see `Values.of`.

    Args:
        samples: rows in the files, with those that lack a target.
        notes: what the owner should know of them.
    """

    train: Numbers
    test: Numbers
    samples: int
    notes: tuple[str, ...]


def target_of(schema: DataSchema) -> Column:
    assert schema.target is not None, "not the schema of a table"
    return schema.target


def inputs_of(schema: DataSchema) -> int:
    return sum(len(column.categories) or 1 for column in schema.columns)


def open_table(path: Path, schema: DataSchema, decimal: DecimalMark | None) -> Values:
    """Read a file that has the schema's columns, and perhaps its target."""
    target = target_of(schema).name
    headers = schema.header, [name for name in schema.header if name_key(name) != name_key(target)]
    cells = read_cells(path, [*(column.name for column in schema.columns), target], headers)
    if len(cells.rows) * inputs_of(schema) > INPUTS_MAX:
        raise ConfigError(
            f"{path}: {len(cells.rows):,} rows of {inputs_of(schema):,} inputs; the limit is {INPUTS_MAX:,} numbers. "
            "Remedy: keep fewer rows or categories"
        )
    return Values(cells, decimal)


def matrix(values: Values, columns: tuple[Column, ...]) -> Numbers:
    """(rows, columns)"""
    rows = np.empty((len(columns), len(values.cells.rows)))
    for row, column in zip(rows, columns, strict=True):
        row[:] = values.of(column)
    return rows.T


def load_table(schema: DataSchema, path: Path, test: Path | None, decimal: DecimalMark | None) -> SiteTable:
    """Read a site's table. Without a file of test rows, a share of its own is kept for testing.

    Raises:
        ConfigError: if a file does not fit the schema, or has too few rows.
    """
    rows, samples, notes = _labelled(path, schema, decimal)
    lots = _lots(rows, schema)
    order = np.argsort(lots)  # so the order of the file's rows changes nothing
    if test is None:
        tested = int((lots < schema.test_share).sum())
        if tested in (0, len(rows)):
            raise ConfigError(f"{path}: {len(rows)} rows are too few to train and to test. Remedy: add rows")
        return SiteTable(rows[order[tested:]], rows[order[:tested]], samples, tuple(notes))
    test_rows, test_samples, test_notes = _labelled(test, schema, decimal)
    if np.isin(_lots(test_rows, schema), lots).all():
        test_notes.append(f"{test}: all its rows are also in {path}, so the test flatters the model")
    return SiteTable(rows[order], test_rows, samples + test_samples, (*notes, *test_notes))


def _labelled(path: Path, schema: DataSchema, decimal: DecimalMark | None) -> tuple[Numbers, int, list[str]]:
    """The rows that have a target, the number of all rows, and notes."""
    values, target = open_table(path, schema, decimal), target_of(schema)
    rows, notes = matrix(values, (*schema.columns, target)), list(values.cells.notes)
    unlabelled = np.isnan(rows[:, -1])
    if unlabelled.all():
        raise ConfigError(f"{path}: column {target.name!r} is empty, but it is the target. Remedy: fill it in")
    if unlabelled.any():
        notes.append(f"{path}: left out for lack of a target: row {listed(values.cells.rows[unlabelled].tolist())}")
        rows = rows[~unlabelled]
    empty = [column.name for column, cells in zip(schema.columns, rows.T, strict=False) if np.isnan(cells).mean() > 0.5]
    if empty:
        notes.append(f"{path}: most cells are empty in {listed(empty)}")
    for column, cells in zip((*schema.columns, target), rows.T, strict=True):
        if not column.classes and (code := _code_for_missing(cells)) is not None:
            notes.append(
                f"{path}: {code} lies far from the other values of {column.name!r}. If it means no value, write "
                f'missing = ["{code}"] in the schema'
            )
    return rows, len(unlabelled), notes


def _code_for_missing(cells: Numbers) -> int | None:
    for extreme in (np.fmin.reduce(cells), np.fmax.reduce(cells)):
        if extreme in _CODES:
            others = cells[(cells != extreme) & ~np.isnan(cells)]
            apart = len(np.unique(others[:1000])) > 10 and np.abs(others - extreme).min() > 1.5 * others.std()
            if apart:
                return int(extreme)
    return None


def _lots(rows: Numbers, schema: DataSchema) -> Numbers:
    """A number in [0, 1] for each row, drawn from its values alone. So a test row stays one when the file is sorted,
    saved in another format, or grows. Equal rows draw one lot each."""
    hashes = np.zeros(len(rows), np.uint64)
    names = [name_key(column.name) for column in (*schema.columns, target_of(schema))]
    for index in np.argsort(names):
        cells = np.nan_to_num(rows[:, index] + 0.0, nan=2e38)  # one form of zero, and of NaN
        hashes = _mixed(hashes ^ cells.astype(np.float32).view(np.uint32))
    order = np.argsort(hashes)
    ordered = hashes[order]
    hashes[order] += (np.arange(len(rows)) - np.searchsorted(ordered, ordered)).astype(np.uint64)
    return _mixed(hashes).astype(np.float64) / 2.0**64


def _mixed(bits: NDArray[np.uint64]) -> NDArray[np.uint64]:
    """One step of the generator SplitMix64."""
    bits = bits + np.uint64(0x9E3779B97F4A7C15)
    for shift, factor in ((30, 0xBF58476D1CE4E5B9), (27, 0x94D049BB133111EB), (31, 1)):
        bits ^= bits >> np.uint64(shift)
        bits *= np.uint64(factor)
    return bits


def quantities(rows: Numbers, schema: DataSchema) -> list[Numbers]:
    """The columns of `DataSchema.quantities`."""
    return [cells for one, cells in zip((*schema.columns, target_of(schema)), rows.T, strict=True) if not one.classes]


def features(rows: Numbers, schema: DataSchema, scaler: Scaler) -> NDArray[np.float32]:
    """The model's inputs: scaled numbers and one-hot categories. An empty cell gives zeros."""
    inputs = np.empty((len(rows), inputs_of(schema)), np.float32)
    statistics, at = zip(scaler.centre, scaler.scale, strict=True), 0
    for column, cells in zip(schema.columns, rows.T, strict=False):
        if width := len(column.categories):
            inputs[:, at : at + width] = cells[:, None] == np.arange(width)
        else:
            centre, scale = next(statistics)
            inputs[:, at] = np.nan_to_num((cells - centre) / scale).clip(-SCALED_MAX, SCALED_MAX)
        at += width or 1
    return inputs


def labels(rows: Numbers, schema: DataSchema, scaler: Scaler) -> NDArray[np.int64] | NDArray[np.float32]:
    """(rows,) indices of classes, or (rows, 1) scaled numbers."""
    if target_of(schema).classes:
        return rows[:, -1].astype(np.int64)
    return ((rows[:, -1:] - scaler.centre[-1]) / scaler.scale[-1]).astype(np.float32)
