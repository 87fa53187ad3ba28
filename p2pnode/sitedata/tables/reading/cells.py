"""What the readers of all formats share: a table's cells, the search for its header, and the limits."""

import re
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from difflib import get_close_matches
from functools import cached_property
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from numpy.typing import NDArray

from p2pnode.config.data_schema import COLUMNS_MAX, LABEL_MAX, name_key, tidy
from p2pnode.errors import ConfigError
from p2pnode.sitedata.wording import listed

BYTES_MAX = 512 * 2**20
"""Of a file, and of its unpacked content."""

CELLS_MAX = 50_000_000
WORKBOOK_CELLS_MAX = 5_000_000
"""A workbook's cells take a hundred times as long to read as those of a CSV file."""

HEAD_ROWS = 50
"""The header is among the first rows."""

_SMALLER = "keep fewer rows or columns, or train by p2pnode.fit on a data set that reads in parts"
NUMBER = re.compile(r"\s*[-+]?[0-9.,]+\s*")

MISSING = frozenset({"", "?", "na", "n/a", "n.a.", "#n/a", "<na>", "nan", "null", "\\n"})
"""Texts that stand for an empty cell, in any letter case."""

NO_NUMBER = MISSING | {"-", "--", "–", "—", ".", "none", "missing", "unknown"}
"""The same among numbers. Among categories, these others may have a meaning."""


@dataclass(frozen=True)
class Cells:
    """The rows below a table's header.

    Args:
        names: of the columns; empty for a column without one.
        columns: Arrow arrays of trimmed text, or of float64 where the file has types.
        rows: the number of each row in the file.
        delimiter: of a text file.
        notes: what was skipped or assumed, for the owner.
        faults: by a column's `name_key`, why its cells would be read wrongly, and the remedy. Only its use is an error.
        opaque: by the same key, what a column holds that is neither numbers nor text.
    """

    path: Path
    names: Sequence[str]
    columns: Sequence[Any]
    rows: NDArray[np.int64]
    delimiter: str = ""
    notes: tuple[str, ...] = ()
    faults: Mapping[str, ConfigError] = field(default_factory=dict)
    opaque: Mapping[str, str] = field(default_factory=dict)

    @cached_property
    def keys(self) -> list[str]:
        return [name_key(name) for name in self.names]

    def has(self, name: str) -> bool:
        return name_key(name) in self.keys

    def column(self, name: str) -> Any:  # noqa: ANN401  Arrow has no types
        """The cells under this name, in any spelling.

        Raises:
            ConfigError: unless exactly one column has it, and its cells can be read.
        """
        key = name_key(name)
        if (count := self.keys.count(key)) > 1:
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
        return self.columns[self.keys.index(key)]

    def place(self, name: str, index: int) -> str:
        """File, row, column and value of a cell, for a message."""
        value = str(self.column(name)[index].as_py())[:60]
        return f"{self.path}, row {self.rows[index]}, column {name!r}: {value!r}"


def damaged(path: Path, error: Exception) -> ConfigError:
    return ConfigError(
        f"{path}: damaged ({tidy(str(error)[:200])})",
        remedy="save it again as CSV, xlsx or Parquet",
        code="table.damaged",
    )


def unsupported(path: Path, what: str) -> ConfigError:
    return ConfigError(
        f"{path}: p2pnode cannot read {what}",
        remedy="save the table as plain CSV, xlsx or Parquet",
        code="table.unsupported-format",
    )


def require_at_most(path: Path, count: int, limit: int, unit: str) -> None:
    if count > limit:
        raise ConfigError(
            f"{path}: at least {count:,} {unit}; the limit is {limit:,}", remedy=_SMALLER, code="table.too-large"
        )


class HeaderSearch:
    """Finds the header among the first rows of a file, below any title."""

    def __init__(self, path: Path, wanted: Sequence[str], headers: Sequence[Sequence[str]]) -> None:
        self._path, self._wanted, self._headers = path, wanted, headers
        self._keys = set(map(name_key, wanted))

    def score(self, row: Sequence[str]) -> tuple[int, int]:
        """The wanted names in a row, and its filled cells."""
        filled = [cell[:LABEL_MAX] for cell in row[: COLUMNS_MAX + 1] if cell.strip()]
        return len(self._keys.intersection(map(name_key, filled))), len(filled)

    def matches(self, head: Sequence[Sequence[str]]) -> int:
        return max((self.score(row)[0] for row in head), default=0)

    def find(self, head: Sequence[Sequence[str]]) -> tuple[list[str], int]:
        """The columns' names, and how many rows precede the data."""
        scores = [self.score(row) for row in head]
        if not any(filled for _, filled in scores):
            raise ConfigError(
                f"{self._path}: no rows", remedy="name a table with a header and data", code="table.no-rows"
            )
        best = scores.index(max(scores))
        if scores[best][0]:
            # Above an index, the header has no name. It must not lose to a row whose class is named like the target.
            one_less = scores[best][0], scores[best][1] - 1
            best = next((i for i in range(best) if scores[i] == one_less and not head[i][0].strip()), best)
            return [tidy(cell[:LABEL_MAX]) for cell in head[best]], best + 1
        width = usual_width(head)
        first = next((i for i, (_, filled) in enumerate(scores) if filled > 1 and len(head[i]) == width), best)
        for header in self._headers:
            # Else a schema could read any column of a file with a header, by its place and under another name.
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
    """Whether a row has no number, and different words above two columns of numbers. One such word may be a code."""
    words = set()
    for cell, *column in zip(row, *(one for one in below if len(one) == len(row)), strict=True):
        if NUMBER.fullmatch(name := cell.strip().lower()):
            return False
        filled = [one for one in column if one.strip().lower() not in NO_NUMBER]
        if name[:1].isalpha() and name not in NO_NUMBER and filled and all(map(NUMBER.fullmatch, filled)):
            words.add(name)
    return len(words) > 1


def usual_width(rows: Sequence[Sequence[str]]) -> int:
    widths = Counter(len(row) for row in rows if len(row) > 1)
    return max(widths, key=widths.__getitem__, default=1)


def trimmed(column: pa.Array) -> pa.Array:
    bare = pc.utf8_trim(column, " \t\n\r\xa0\u200b\u202f\u3000\ufeff")
    return bare.combine_chunks() if isinstance(bare, pa.ChunkedArray) else bare
