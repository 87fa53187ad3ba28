"""Finds the rows that a site's sums would single out, by the limits of statistical disclosure control.

With one patient in a category, that category's row of an information matrix holds this patient's other columns. So
each cell must be empty, or have at least three patients by default. A cell is a category, or a pair of categories of
two columns. Empty cells count as a category if they have a term, and so does each value of a yes/no column.

The limits are the defaults of DataSHIELD (Wolfson and others, International Journal of Epidemiology 39, 2010), which
applies them to single columns.
"""

from dataclasses import dataclass
from typing import Self

import numpy as np
from numpy.typing import NDArray

from p2pnode.config.data_schema import Column, DataSchema
from p2pnode.sitedata.statistics import Numbers

type Mask = NDArray[np.bool_]

_CELLS_AT_ONCE = 2**22


@dataclass(frozen=True, eq=False)
class Patients:
    """Knows whose rows these are, and so whether a cell is too small to send.

    Args:
        numbers: a number for each row, which the rows of one patient share.
        least: the fewest patients in a cell that is not empty.
    """

    numbers: NDArray[np.intp]
    least: int

    @classmethod
    def of(cls, patients: Numbers | None, rows: int, least: int) -> Self:
        """Numbers the patients from 0 on. Without any identifiers, each row is another patient."""
        return cls(np.arange(rows) if patients is None else np.unique(patients, return_inverse=True)[1], least)

    def __getitem__(self, kept: Mask) -> Self:
        return type(self)(self.numbers[kept], self.least)

    def count(self, cell: Mask) -> int:
        return int(np.count_nonzero(np.bincount(self.numbers[cell])))

    def is_small(self, cell: Mask) -> bool:
        return 0 < self.count(cell) < self.least

    def small_pairs(self, members: Mask) -> Mask:
        """Returns for each two categories whether their common rows are a small cell. The diagonal has single ones."""
        # If each row counts as its share of its patient, a cell has at least so many patients. Few cells need a count.
        shares = 1 / np.bincount(self.numbers)[self.numbers]
        at_least = np.asarray(sum((members[:, part] * shares[part]) @ members[:, part].T for part in _parts(members)))
        small = (at_least > 0) & (at_least < self.least - 1 + 1e-6)
        for one, other in np.argwhere(np.triu(small)) if shares.min() < 1 else ():
            small[one, other] = small[other, one] = self.is_small(members[one] & members[other])
        return np.asarray(small)


def categories_of(column: Column, cells: Numbers, patients: Patients) -> list[Mask]:
    """Returns the rows of each category that the column's terms tell apart. A column of measurements has none."""
    empty = np.isnan(cells)
    if column.classes:
        return [*(cells == index for index in range(len(column.classes))), empty]
    values, counts = np.unique(cells[~empty], return_counts=True)
    usual = cells == values[counts.argmax()] if len(values) else ~empty
    unusual = ~usual & ~empty
    if len(values) <= 2 or patients.is_small(unusual):
        return [usual, unusual, *[empty] * column.indicator]
    return [~empty, empty] if column.indicator else []


def columns_with_small_cells(schema: DataSchema, rows: Numbers, patients: Patients, *, pairs: bool) -> list[str]:
    """Returns the names of the columns with a small category, or else, with `pairs`, of those with a small pair."""
    if not len(rows):
        return []
    members, names = _categories(schema, rows, patients)
    involved = np.array([*map(patients.is_small, members)], bool)
    if pairs and not involved.any():
        involved = np.asarray(patients.small_pairs(members).any(axis=0))
    return list(dict.fromkeys(name for name, is_involved in zip(names, involved, strict=True) if is_involved))


def without_small_cells(
    schema: DataSchema, rows: Numbers, patients: Patients, kept: Mask, *, pairs: bool = True
) -> Mask:
    """Returns those of the `kept` rows that remain once no cell is small. Leaving rows out may make other cells small.

    The outcome has no say in this, so a regression on the remaining rows is not biased. A gradient shows no `pairs`.
    """
    kept = kept.copy()
    while kept.any() and (exposed := _in_small_cells(schema, rows[kept], patients[kept], pairs=pairs)).any():
        kept[np.flatnonzero(kept)[exposed]] = False
    return kept


def companions(schema: DataSchema, rows: Numbers, patients: Patients, chosen: Mask) -> Mask:
    """Returns further rows, with which the `chosen` ones have enough patients in each of their categories."""
    found = chosen.copy()
    for category in _categories(schema, rows, patients)[0]:
        if patients.is_small(cell := category & found):
            others = np.setdiff1d(patients.numbers[category], patients.numbers[cell])
            found |= category & np.isin(patients.numbers, others[: patients.least - patients.count(cell)])
    return found & ~chosen


def _in_small_cells(schema: DataSchema, rows: Numbers, patients: Patients, *, pairs: bool) -> Mask:
    members = np.vstack([_categories(schema, rows, patients)[0], np.ones(len(rows), bool)])
    if any(rare := [*map(patients.is_small, members)]) or not pairs:  # These go first, which spares the pairs' search.
        return np.asarray(members[rare].any(axis=0))
    small = patients.small_pairs(members)
    involved = small.any(axis=0)
    members, cells = members[involved], small[np.ix_(involved, involved)].astype(np.float32)
    return np.concatenate([((cells @ members[:, part] > 0) & members[:, part]).any(axis=0) for part in _parts(members)])


def _categories(schema: DataSchema, rows: Numbers, patients: Patients) -> tuple[Mask, list[str]]:
    """Returns the rows of each category that has any, of shape (categories, rows), and the name of its column."""
    found = [
        (category, column.name)
        for column, cells in zip(schema.columns, rows.T, strict=False)
        for category in categories_of(column, cells, patients)
        if category.any()
    ]
    return np.array([category for category, _ in found], bool).reshape(-1, len(rows)), [name for _, name in found]


def _parts(members: Mask) -> list[slice]:
    length = max(1, _CELLS_AT_ONCE // max(1, len(members)))
    return [slice(at, at + length) for at in range(0, members.shape[1], length)]
