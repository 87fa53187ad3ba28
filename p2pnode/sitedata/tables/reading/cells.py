"""Defines what the readers of all file formats share: the cells of a table, the search for its header, and the limits
on its size.
"""

import re
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from difflib import get_close_matches
from functools import cache, cached_property
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from numpy.typing import NDArray

from p2pnode.config.data_schema import COLUMNS_MAX, LABEL_MAX, Column, name_key, tidy
from p2pnode.errors import ConfigError
from p2pnode.sitedata.wording import listed

BYTES_MAX = 512 * 2**20
"""A table's file may have at most this many bytes. The same limit applies to its content after decompression."""

CELLS_MAX = 50_000_000
"""A text file or a Parquet file may have at most this many cells, counted as rows times columns."""
WORKBOOK_CELLS_MAX = 5_000_000
"""A sheet of an xlsx workbook may have at most this many cells. The limit is lower than for other formats, because a
workbook's cells take a hundred times as long to read as those of a CSV file.
"""

INPUTS_MAX = 250_000_000
"""A table's rows times the model's inputs, of which each category is one, may be at most this many. They take 1 GB."""

HEAD_ROWS = 50
"""The search for a table's header looks at this many rows from the top of the file."""

SAVE_AGAIN = "save the table as CSV, xlsx or Parquet, without a password or compression"
_SMALLER = "keep fewer rows or columns, or train by p2pnode.fit on a data set that reads in parts"
NUMBER = re.compile(r"\s*[-+]?[0-9.,]+\s*")

MISSING = frozenset({"", "?", "na", "n/a", "n.a.", "#n/a", "<na>", "nan", "null", "\\n"})
"""These texts stand for an empty cell in any column, whatever their letter case."""

NO_NUMBER = MISSING | {"-", "--", "–", "—", ".", "none", "missing", "unknown"}
"""These texts stand for an empty cell in a column of numbers, whatever their letter case.

The set adds texts such as "-" and "none" to `MISSING`. In a column of categories, the added texts may be real values.
"""


@dataclass(frozen=True)
class Cells:
    """Holds the data rows of a table file column by column, before they are interpreted as numbers or categories.

    Args:
        path: the file from which the table was read.
        names: the name of each column. A column without a name has the empty string.
        columns: an Arrow array for each column. It holds trimmed text, or float64 if the file stores floating-point or
            decimal numbers as such.
        rows: the number that each data row has in the file, counted from 1.
        delimiter: the character between the cells of a text file, or None for other formats.
        notes: messages that tell the table's owner what the reader skipped or assumed.
        remarks: the numbers of the rows that the parser skipped as remarks.
        faults: an error for each column whose cells would be read wrongly, by the column's `name_key`. It is raised
            only if the column is used.
        opaque: a description of the content of each column that holds neither numbers nor text, by the column's
            `name_key`.
    """

    path: Path
    names: Sequence[str]
    columns: Sequence[Any]
    rows: NDArray[np.int64]
    delimiter: str | None = None
    notes: tuple[str, ...] = ()
    remarks: Sequence[int] = ()
    faults: Mapping[str, ConfigError] = field(default_factory=dict)
    opaque: Mapping[str, str] = field(default_factory=dict)

    @cached_property
    def keys(self) -> list[str]:
        """Returns the names of the columns in a normal form, which ignores letter case, spaces and underscores."""
        return [name_key(name) for name in self.names]

    @cached_property
    def _places(self) -> dict[str, list[int]]:
        """Returns the positions of the columns that have each of the `keys`."""
        places: dict[str, list[int]] = {}
        for place, key in enumerate(self.keys):
            places.setdefault(key, []).append(place)
        return places

    def has(self, name: str) -> bool:
        """Returns whether the table has a column of this name, ignoring letter case, spaces and underscores."""
        return name_key(name) in self._places

    def column(self, name: str) -> Any:  # noqa: ANN401  Arrow has no types
        """Returns the cells of the named column as an Arrow array. Letter case, spaces and underscores in the name are
        ignored.

        Raises:
            ConfigError: if no column or several columns have this name, or if the column's cells cannot be read.
        """
        key = name_key(name)
        if (count := len(self._places.get(key, ()))) > 1:
            raise ConfigError(
                f"{self.path}: {count} columns are named {name!r}",
                remedy="rename or remove all but one",
                code="table.duplicate-column",
            )
        if not count:
            near = get_close_matches(name, self.names, n=1)
            remedy = "add it; its cells may be empty" + (f". Or rename {near[0]!r}, if that is it" if near else "")
            raise ConfigError(
                f"{self.path}: no column {name!r} among {listed(self.names)}",
                remedy=remedy,
                code="table.missing-column",
            )
        if key in self.faults:
            fault = self.faults[key]
            raise fault.reworded(
                f"{self.path}, column {name!r}: {fault.text}", f"{fault.remedy}, or leave the column out"
            )
        if key in self.opaque:
            raise ConfigError(
                f"{self.path}, column {name!r}: it holds {self.opaque[key]}",
                remedy="store numbers or text in it",
                code="table.unsupported-column-type",
            )
        return self.columns[self._places[key][0]]

    def place(self, name: str, index: int) -> str:
        """Returns a text for error messages that names a cell's file, row and column, and quotes the start of its
        value.

        Args:
            name: the name of the cell's column.
            index: the position of the cell among the data rows, counted from 0.
        """
        value = str(self.column(name)[index].as_py())[:60]
        return f"{self.path}, row {self.rows[index]}, column {name!r}: {value!r}"


def unreadable(path: Path, error: Exception) -> ConfigError:
    """Returns the error for a file that a library cannot read. It quotes the start of the library's `error`."""
    cause = f"{path}: damaged, or in a format that p2pnode cannot read ({tidy(str(error)[:200])})"
    return ConfigError(cause, remedy=SAVE_AGAIN, code="table.damaged")


def no_rows(path: Path) -> ConfigError:
    return ConfigError(f"{path}: no rows of data", remedy="name a table with a header and data", code="table.no-rows")


def require_at_most(path: Path, count: int, limit: int, unit: str, remedy: str = _SMALLER) -> None:
    """Raises `ConfigError` if a table has more than `limit` of a `unit`, such as bytes, columns or cells."""
    if count > limit:
        cause = f"{path}: at least {count:,} {unit}; the limit is {limit:,}"
        raise ConfigError(cause, remedy=remedy, code="table.too-large")


def require_few_inputs(cells: Cells, columns: Sequence[Column]) -> None:
    """Raises `ConfigError` if these features would give the table's rows more than `INPUTS_MAX` inputs in all."""
    if len(cells.rows) * (inputs := sum(column.width for column in columns)) > INPUTS_MAX:
        widest = max(columns, key=lambda column: column.width)
        raise ConfigError(
            f"{cells.path}: {len(cells.rows):,} rows of at least {inputs:,} inputs; "
            f"the limit is {INPUTS_MAX:,} numbers",
            remedy=f"keep fewer rows or categories. Each category is an input, and {widest.name!r} has the most",
            code="table.too-many-inputs",
        )


class HeaderSearch:
    """Finds the header among the first rows of a table file, where a title may precede it.

    Args:
        path: the file, which error messages name.
        wanted: the column names by which the header row is recognised.
        headers: lists of column names for a file without a header row. The list that has the file's width is used.
    """

    def __init__(self, path: Path, wanted: Sequence[str], headers: Sequence[Sequence[str]]) -> None:
        self._path, self._wanted, self._headers = path, wanted, headers
        self._keys = set(map(name_key, wanted))
        self._key_of = cache(name_key)

    def score(self, row: Sequence[str]) -> tuple[int, int]:
        """Returns how many of the wanted column names occur in the row, and how many of its cells are not blank."""
        filled = [cell[:LABEL_MAX] for cell in row[: COLUMNS_MAX + 1] if cell.strip()]
        return len(self._keys.intersection(map(self._key_of, filled))), len(filled)

    def matches(self, head: Sequence[Sequence[str]]) -> int:
        """Returns the largest number of wanted column names that occur together in one of the file's first rows."""
        return max((self.score(row)[0] for row in head), default=0)

    def find(self, head: Sequence[Sequence[str]]) -> tuple[list[str], int]:
        """Returns the names of the table's columns, and the number of rows that precede the data.

        The header is the row of `head`, the file's first rows, that has the most wanted names. If no row has any, the
        names come from the given header that has the table's width.

        Raises:
            ConfigError: if all rows are blank, if they have too many columns, or if neither a row nor a given header
                supplies the names.
        """
        scores = [self.score(row) for row in head]
        if not any(filled for _, filled in scores):
            raise no_rows(self._path)
        best = scores.index(max(scores))
        if scores[best][0]:
            # A header has no name above an index column, and so one filled cell less than a data row. It must still win
            # against a data row in which a class has the same name as the target.
            one_less = scores[best][0], scores[best][1] - 1
            best = next((i for i in range(best) if scores[i] == one_less and not head[i][0].strip()), best)
            return [tidy(cell[:LABEL_MAX]) for cell in head[best]], best + 1
        width = usual_width(head)
        # The wanted names may lie beyond the columns that `score` looks at.
        require_at_most(self._path, width, COLUMNS_MAX, "columns")
        first = next((i for i, (_, filled) in enumerate(scores) if filled > 1 and len(head[i]) == width), best)
        for header in self._headers:
            # The given names apply only to a file without a header of its own. Otherwise a schema could read any column
            # of a site's file by its position, under another name.
            if len(header) == width and not _is_header(head[first], head[first + 1 :]):
                return list(header), first
        shown = [tidy(cell[:40]) for cell in head[first]]
        if near := get_close_matches(self._wanted[0], shown, n=1):
            remedy = f"did you mean {near[0]!r}?"
        elif any(map(NUMBER.fullmatch, shown)):
            remedy = f"add a header row, or name all {width} columns by --columns A,B,… (`header` in a schema)"
        else:
            remedy = "use the same names in the file and in the schema or options"
        raise ConfigError(
            f"{self._path}: no header names {listed(self._wanted)}; row {first + 1} has {listed(shown)}",
            remedy=remedy,
            code="table.no-header",
        )


def _is_header(row: Sequence[str], below: Sequence[Sequence[str]]) -> bool:
    """Returns whether a row looks like a header when it is compared with the rows below it.

    A header contains no number, and has different words above at least two columns of numbers. One such word is not
    enough, because it may be a code in a data row.
    """
    words = set()
    for cell, *column in zip(row, *(one for one in below if len(one) == len(row)), strict=True):
        if NUMBER.fullmatch(name := cell.strip().lower()):
            return False
        filled = [one for one in column if one.strip().lower() not in NO_NUMBER]
        if name[:1].isalpha() and name not in NO_NUMBER and filled and all(map(NUMBER.fullmatch, filled)):
            words.add(name)
    return len(words) > 1


def usual_width(rows: Sequence[Sequence[str]]) -> int:
    """Returns the most common number of cells among the rows that have more than one cell, or 1 if there is no such
    row.
    """
    widths = Counter(len(row) for row in rows if len(row) > 1)
    return max(widths, key=widths.__getitem__, default=1)


def is_remark(text: str) -> bool:
    """Returns whether the only text in a row looks like a remark, and not like a value or a row with another delimiter.

    A remark begins with "#" or contains a space, and has no comma, semicolon, tab or bar more than once.
    """
    return (text.startswith("#") or " " in text) and max(map(text.count, ",;\t|")) < 2


def trimmed(column: pa.Array) -> pa.Array:
    """Returns the column's texts without white space and zero-width spaces at either end, as one contiguous array."""
    bare = pc.utf8_trim(column, " \t\n\r\xa0\u200b\u202f\u3000\ufeff")
    return bare.combine_chunks() if isinstance(bare, pa.ChunkedArray) else bare
