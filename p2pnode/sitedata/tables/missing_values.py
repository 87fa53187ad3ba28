"""Notes on empty cells, and on numbers that may stand for them.

One edit of the schema answers such a note for all tables. So each note is about columns, and names all the files that
it concerns. A note asks for a decision: where the owner's schema already records one, a summary states only the counts.
"""

from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

import numpy as np

from p2pnode.config.data_schema import Column, DataSchema
from p2pnode.sitedata.statistics import Numbers
from p2pnode.sitedata.tables.schema.missing_codes import codes_in_files, written
from p2pnode.sitedata.wording import Doubt, counted, listed

_MOST = 0.5
_NOTICEABLE = 0.05
"""Above this share of empty cells, it matters whether the model can see them."""

_NAMED_MAX = 4
"""Columns that a summary names."""


def of_training(schema: DataSchema, files: Mapping[Path, Numbers], *, owners_schema: bool = False) -> Iterator[str]:
    """Yields notes that begin with the files' paths.

    Args:
        files: the rows of each file that have a target. They have the schema's `row_columns`.
        owners_schema: whether the reader has written or edited the schema. An `indicator` then records the decision to
            train with a column's empty cells. An inferred schema, or that of another site, records no such decision.
    """
    for at, column in enumerate(schema.row_columns):
        if not column.classes:
            yield from _codes(column, {path: rows[:, at] for path, rows in files.items()})
    undecided = [(at, one) for at, one in enumerate(schema.columns) if not (owners_schema and one.indicator)]
    paths, names = _emptier_than(_MOST, undecided, files)
    if names:
        where = ", each in at least one of these files" if len(paths) > 1 and len(names) > 1 else ""
        yield f"{_joined(paths)}: most cells are empty in {listed(names)}{where}"
    unmarked = [(at, one) for at, one in enumerate(schema.columns) if not (one.categories or one.indicator)]
    paths, names = _emptier_than(_NOTICEABLE, unmarked, files)
    if names:
        yield (
            f"{_joined(paths)}: the model takes an empty cell in {listed(names)} for a typical value. If being empty "
            "says something, write indicator = true in the schema"
        )


def of_prediction(columns: Sequence[Column], rows: Numbers, row_numbers: np.ndarray) -> Iterator[str]:
    """Yields notes on the empty cells for which the model is not prepared. `row_numbers` are those in the file."""
    empty = np.isnan(rows)
    absent = (empty.sum(0) == len(rows)) & (len(rows) > 1)
    if names := [column.name for column, is_absent in zip(columns, absent, strict=True) if is_absent]:
        yield f"all cells are empty in {listed(names)}, so no prediction uses their values. Remedy: check the file"
    unmarked = empty.any(0) & ~absent & np.array([not column.indicator for column in columns])
    if names := [column.name for column, is_unmarked in zip(columns, unmarked, strict=True) if is_unmarked]:
        affected = row_numbers[empty[:, unmarked].any(1)].tolist()
        yield (
            f"filled in empty cells of {listed(names)}: row {listed(affected)}. The model has no input that marks "
            "them, so these predictions are less certain"
        )


def summary(columns: Sequence[Column], *parts: Numbers) -> str:
    """Returns the number of empty cells in these rows, and in each column. The emptiest column comes first."""
    counts = sum((np.isnan(rows[:, : len(columns)]).sum(0) for rows in parts), np.zeros(len(columns), int))
    order = [at for at in np.argsort(-counts, kind="stable") if counts[at]]
    total = counted(int(counts.sum()), "empty cell")
    named = ", ".join(f"{counts[at]:,} in {columns[at].name!r}" for at in order[:_NAMED_MAX])
    others = order[_NAMED_MAX:]
    rest = f", {counts[others].sum():,} in {counted(len(others), 'other column')}" if others else ""
    return f"{total}: {named}{rest}" if order else total


def _codes(column: Column, files: Mapping[Path, Numbers]) -> Iterator[str]:
    for code in codes_in_files([*files.values()]):
        paths = [path for path, cells in files.items() if (cells == code).any()]
        yield Doubt.about(
            column.name,
            f"{_joined(paths)}: {written(code)} lies far from the other values of {column.name!r}. If it means no "
            f'value, empty these cells, or write missing = ["{written(code)}"] in the schema',
        )


def _emptier_than(
    share: float, columns: Sequence[tuple[int, Column]], files: Mapping[Path, Numbers]
) -> tuple[list[Path], list[str]]:
    """Returns the files in which one of these columns has a larger share of empty cells, and those columns' names."""
    found = {(path, at) for path, rows in files.items() for at, _ in columns if np.isnan(rows[:, at]).mean() > share}
    paths, positions = {path for path, _ in found}, {at for _, at in found}
    return [path for path in files if path in paths], [column.name for at, column in columns if at in positions]


def _joined(paths: Sequence[Path]) -> str:
    return ", ".join(map(str, paths))
