"""A table's rows in the terms of a schema: checked, split into training and test rows, and encoded for the model."""

from dataclasses import dataclass, replace
from pathlib import Path

import blake3
import numpy as np
from numpy.typing import NDArray

from p2pnode.config.data_schema import Column, DataSchema, name_key, value_key
from p2pnode.errors import ConfigError, in_lines
from p2pnode.sitedata.statistics import Numbers, Scaler
from p2pnode.sitedata.tables import outcomes, site_notes
from p2pnode.sitedata.tables.marks import mixed, row_marks, told_apart
from p2pnode.sitedata.tables.reading.cells import NO_NUMBER, require_few_inputs
from p2pnode.sitedata.tables.reading.files import read_cells
from p2pnode.sitedata.tables.reading.values import DecimalMark, Values, distinct
from p2pnode.sitedata.wording import listed

SCALED_MAX = 10.0
"""A model sees a feature at most so many scales from its centre, so that one wrong cell cannot ruin a step."""

_BEYOND_CHANCE = 3

_MISFITS_MAX = 20
"""Columns that one error names."""


@dataclass(frozen=True, eq=False)
class SiteTable:
    """A site's rows. Each has the values of the schema's `row_columns`; see `Values.of`.

    Args:
        samples: rows in the files, with those that lack a target.
        notes: what the owner should know of them.
        patients: for each test row a number that the rows of one patient share; None if the schema has no group.
        tests_are_copies: whether the test table is the training table once more, so that the model has all rows.
        train_patients: the same as `patients`, for the training rows.
        tests_repeat: whether every test row is also a training row.
        copied_tests: which test rows are training rows once more, and not other patients with the same values. It is
            None without a test table.
    """

    train: Numbers
    test: Numbers
    samples: int
    notes: tuple[str, ...]
    patients: Numbers | None = None
    tests_are_copies: bool = False
    train_patients: Numbers | None = None
    tests_repeat: bool = False
    copied_tests: NDArray[np.bool_] | None = None

    def with_tests(self, kept: NDArray[np.bool_]) -> SiteTable:
        """Returns the table with only these test rows, for its scores."""
        if kept.all():
            return self
        return replace(self, test=self.test[kept], patients=None if self.patients is None else self.patients[kept])

    @property
    def shares_of_persons(self) -> Numbers:
        """For each training row, one over the number of its patient's rows. Without a group, that is 1."""
        if self.train_patients is None:
            return np.ones(len(self.train))
        _, patients, counts = np.unique(self.train_patients, return_inverse=True, return_counts=True)
        shares: Numbers = 1 / counts[patients]
        return shares


@dataclass(frozen=True, eq=False)
class _Labelled:
    """The rows of one file that have a target.

    Args:
        lots, patients: a number in [0, 1] for each row, and for its patient if the schema has a group.
        samples: all rows of the file.
    """

    rows: Numbers
    lots: Numbers
    patients: Numbers | None
    samples: int
    notes: tuple[str, ...]


def target_of(schema: DataSchema) -> Column:
    assert schema.target is not None, "not the schema of a table"
    return schema.target


def inputs_of(schema: DataSchema) -> int:
    return sum(column.width for column in schema.columns)


def open_table(path: Path, schema: DataSchema, decimal: DecimalMark | None, encoding: str | None = None) -> Values:
    """Read a file that has the schema's columns, and perhaps those of its outcome."""
    outcome = {name_key(column.name) for column in (target_of(schema), schema.time) if column is not None}
    headers = schema.header, [name for name in schema.header if name_key(name) not in outcome]
    cells = read_cells(path, [column.name for column in schema.row_columns], headers, encoding)
    require_few_inputs(cells, schema.columns)
    return Values(cells, decimal)


def matrix(values: Values, columns: tuple[Column, ...]) -> Numbers:
    """(rows, columns)

    Raises:
        ConfigError: with a line for each column that does not fit. Its code and remedy are those of the last
            column that it names.
    """
    rows, misfits, absent = np.empty((len(columns), len(values.cells.rows))), list[ConfigError](), 0
    for row, column in zip(rows, columns, strict=True):
        if len(misfits) >= _MISFITS_MAX and not values.cells.has(column.name):
            absent += 1  # Its error would not be shown, and searches all names for a similar one.
            continue
        try:
            row[:] = values.of(column)
        except ConfigError as error:
            misfits.append(error)
    if misfits:
        shown, hidden = misfits[:_MISFITS_MAX], len(misfits[_MISFITS_MAX:]) + absent
        more = [f"and {hidden:,} more columns"] if hidden else []
        text, remedy = in_lines([(error.text, error.remedy) for error in shown])
        raise shown[-1].reworded(text, "\n".join([remedy, *more]))
    return rows.T


def load_table(
    schema: DataSchema,
    path: Path,
    test: Path | None,
    decimal: DecimalMark | None,
    encoding: str | None = None,
    *,
    by_schema: bool = False,
) -> SiteTable:
    """Read a site's table. Without a file of test rows, a share of its rows or patients is kept for testing.

    Args:
        by_schema: whether only the schema's columns decide which rows these are. Then edits of other columns move no
            row, but another schema moves many, which a private run must avoid. By default all of a row's cells decide.

    Raises:
        ConfigError: if a file does not fit the schema, or has too few rows.
    """

    def read(file: Path) -> _Labelled:
        return _labelled(open_table(file, schema, decimal, encoding), schema, by_schema=by_schema)

    own = read(path)
    rows, patients = own.rows, own.patients
    order = np.argsort(own.lots)  # so the order of the file's rows changes nothing
    if test is None:
        if patients is None:
            tested = int((own.lots < schema.test_share).sum())
        else:
            order = np.lexsort((own.lots, patients))
            tested = int(((patients < schema.test_share) | (patients == patients.min())).sum())
            patients = patients[order[:tested]]
        if tested in (0, len(rows)):
            what = f"{len(rows)} rows" if patients is None else f"the patients in {schema.group!r}"
            raise ConfigError(
                f"{path}: {what} are too few to train and to test", remedy="add rows", code="table.too-few-rows"
            )
        trained = None if own.patients is None else own.patients[order[tested:]]
        train, held_out = rows[order[tested:]], rows[order[:tested]]
        return SiteTable(train, held_out, own.samples, own.notes, patients, train_patients=trained)
    other = read(test)
    notes, copies = [*own.notes, *other.notes], np.isin(_lots(other.rows, schema), _lots(rows, schema))
    if copies.all():
        notes.append(f"{test}: all its rows are also in {path}, so the test flatters the model")
    elif (
        patients is not None and other.patients is not None and (both := np.intersect1d(patients, other.patients)).size
    ):
        notes.append(
            f"{test}: {both.size:,} of its patients in {schema.group!r} are also in {path}, so the test flatters the "
            "model. Remedy: keep all rows of a patient in one file, or leave out --test-table"
        )
    # Cox's loss compares the rows of a batch, which must not be neighbours in a file that is sorted by time.
    tests = np.argsort(other.lots) if schema.loss == "cox" else slice(None)
    patients = None if other.patients is None else other.patients[tests]
    samples, is_copy = own.samples + other.samples, bool(copies.all()) and own.samples == other.samples
    trained, repeat = None if own.patients is None else own.patients[order], bool(copies.all())
    copied = copies[tests] & (is_copy or _are_beyond_chance(copies, rows, schema))
    train, held_out = rows[order], other.rows[tests]
    return SiteTable(train, held_out, samples, tuple(notes), patients, is_copy, trained, repeat, copied)


def _are_beyond_chance(copies: NDArray[np.bool_], rows: Numbers, schema: DataSchema) -> bool:
    """Returns whether far more test rows equal one of these training rows than the training rows equal each other."""
    if not copies.any():
        return False
    counts = np.unique(value_hashes(rows, schema), return_counts=True)[1]
    return bool(copies.mean() > _BEYOND_CHANCE * counts[counts > 1].sum() / len(rows))


def _labelled(values: Values, schema: DataSchema, *, by_schema: bool) -> _Labelled:
    path, target = values.cells.path, target_of(schema)
    rows, notes = matrix(values, schema.row_columns), list(values.cells.notes)
    unlabelled = np.isnan(rows[:, -1])
    if unlabelled.all():
        raise ConfigError(
            f"{path}: column {target.name!r} is empty, but it is the target",
            remedy="fill it in",
            code="table.empty-target",
        )
    if unlabelled.any():
        notes.append(f"{path}: left out for lack of a target: row {listed(values.cells.rows[unlabelled].tolist())}")
    unobserved, reasons = outcomes.unobserved(values, schema, rows[:, len(schema.columns) :])
    rows[unobserved, -1], unlabelled = np.nan, unlabelled | unobserved
    notes += reasons
    for column, cells in zip(schema.row_columns, rows.T, strict=True):
        site_notes.require_known_categories(values, column, cells)
    notes += site_notes.of_table(values, schema, rows)
    rows = rows[~unlabelled] if unlabelled.any() else rows
    lots, patients = _lots(rows, schema) if by_schema else row_marks(values.cells)[~unlabelled] / 2.0**64, None
    if schema.group is not None:
        patients = _patients(values, schema.group)[~unlabelled]
        if (unknown := np.isnan(patients)).any():
            patients[unknown] = _lots(rows[unknown], schema) if by_schema else lots[unknown]
            notes.append(f"{path}: {unknown.sum():,} rows have no {schema.group!r}, so each counts as another patient")
    return _Labelled(rows, lots, patients, len(unlabelled), tuple(notes))


def _patients(values: Values, group: str) -> Numbers:
    """A number in [0, 1] for each row, drawn from its patient's identifier alone; NaN if it has none."""
    texts, rows = distinct(values.cells.column(group))
    keys = map(value_key, texts.to_pylist())
    lots = [
        np.nan if key in NO_NUMBER else int.from_bytes(blake3.blake3(key.encode()).digest(8)) / 2**64 for key in keys
    ]
    return np.array(lots)[rows]


def _lots(rows: Numbers, schema: DataSchema) -> Numbers:
    """A number in [0, 1] for each row, drawn from its values alone. So a test row stays one when the file is sorted,
    saved in another format, or grows. Equal rows draw one lot each."""
    return told_apart(value_hashes(rows, schema)).astype(np.float64) / 2.0**64


def value_hashes(rows: Numbers, schema: DataSchema) -> NDArray[np.uint64]:
    """Returns a hash for each loaded row. Rows with equal values have the same one."""
    hashes = np.zeros(len(rows), np.uint64)
    names = [name_key(column.name) for column in schema.row_columns]
    for index in np.argsort(names):
        cells = np.nan_to_num(rows[:, index] + 0.0, nan=2e38)  # one form of zero, and of NaN
        hashes = mixed(hashes ^ cells.astype(np.float32).view(np.uint32))
    return hashes


def quantities(rows: Numbers, schema: DataSchema) -> list[Numbers]:
    """The columns of `DataSchema.quantities`."""
    wanted = {column.name for column in schema.quantities}
    return [cells for column, cells in zip(schema.row_columns, rows.T, strict=True) if column.name in wanted]


def features(rows: Numbers, schema: DataSchema, scaler: Scaler) -> NDArray[np.float32]:
    """The model's inputs: scaled numbers and one-hot categories. An empty cell gives zeros, but in its indicator."""
    inputs = np.empty((len(rows), inputs_of(schema)), np.float32)
    statistics, at = zip(scaler.centre, scaler.scale, strict=True), 0
    for column, cells in zip(schema.columns, rows.T, strict=False):
        if width := len(column.classes):
            inputs[:, at : at + width] = cells[:, None] == np.arange(width)
        else:
            centre, scale = next(statistics)
            inputs[:, at] = np.nan_to_num((cells - centre) / scale).clip(-SCALED_MAX, SCALED_MAX)
        at += column.width
        if column.indicator:
            inputs[:, at - 1] = np.isnan(cells)
    return inputs


def labels(
    rows: Numbers, schema: DataSchema, scaler: Scaler, stratum: int = 0
) -> NDArray[np.int64] | NDArray[np.float32]:
    """(rows,) indices of classes, (rows, 1) scaled numbers, or the labels of the schema's loss; see `losses`."""
    if target_of(schema).classes:
        return rows[:, -1].astype(np.int64)
    if schema.loss == "cox":
        return outcomes.survival_labels(rows, scaler, stratum)
    if schema.loss == "poisson":
        return outcomes.count_labels(rows, schema, scaler)
    return ((rows[:, -1:] - scaler.centre[-1]) / scaler.scale[-1]).astype(np.float32)
