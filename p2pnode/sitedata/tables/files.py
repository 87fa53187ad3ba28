"""Reads the cells of a CSV, TSV, xlsx or Parquet file, and finds its header. `values` interprets the cells.

The content decides the format, not the file's name. Rows count from 1, as a spreadsheet shows them.
"""

import codecs
import csv
import io
import re
import warnings
import zipfile
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from difflib import get_close_matches
from functools import cached_property
from itertools import islice, zip_longest
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.csv
from numpy.typing import NDArray

from p2pnode.config.data_schema import COLUMNS_MAX, LABEL_MAX, name_key, tidy
from p2pnode.errors import ConfigError
from p2pnode.sitedata.wording import listed

BYTES_MAX = 512 * 2**20
"""Of a file, and of its unpacked content."""

CELLS_MAX = 50_000_000
WORKBOOK_CELLS_MAX = 5_000_000
"""A workbook's cells take a hundred times as long to read as those of a CSV file."""

_HEAD_ROWS = 50
"""The header is among the first rows."""

_HEAD_BYTES = 2**20
_DELIMITERS = ",;\t| "
_SMALLER = "Remedy: keep fewer rows or columns, or train by p2pnode.fit on a data set that reads in parts"
_NUMBER = re.compile(r"\s*[-+]?[0-9.,]+\s*")
_SUMMARY = re.compile(r"(grand |sub)?totals?:?|sum(me)?:?|average:?|mean:?|gesamt:?", re.IGNORECASE)


@dataclass(frozen=True)
class Cells:
    """The rows below a table's header.

    Args:
        names: of the columns; empty for a column without one.
        columns: Arrow arrays of trimmed text, or of float64 where the file has types.
        rows: the number of each row in the file.
        delimiter: of a text file.
        notes: what was skipped or assumed, for the owner.
    """

    path: Path
    names: Sequence[str]
    columns: Sequence[Any]
    rows: NDArray[np.int64]
    delimiter: str = ""
    notes: tuple[str, ...] = ()

    @cached_property
    def keys(self) -> list[str]:
        return [name_key(name) for name in self.names]

    def has(self, name: str) -> bool:
        return name_key(name) in self.keys

    def column(self, name: str) -> Any:  # noqa: ANN401  Arrow has no types
        """The cells under this name, in any spelling.

        Raises:
            ConfigError: unless exactly one column has it.
        """
        key = name_key(name)
        if (count := self.keys.count(key)) > 1:
            raise ConfigError(f"{self.path}: {count} columns are named {name!r}. Remedy: rename or remove all but one")
        if not count:
            near = get_close_matches(name, self.names, n=1)
            remedy = "add it; its cells may be empty" + (f". Or rename {near[0]!r}, if that is it" if near else "")
            raise ConfigError(f"{self.path}: no column {name!r} among {listed(self.names)}. Remedy: {remedy}")
        return self.columns[self.keys.index(key)]

    def place(self, name: str, index: int) -> str:
        """File, row, column and value of a cell, for a message."""
        value = str(self.column(name)[index].as_py())[:60]
        return f"{self.path}, row {self.rows[index]}, column {name!r}: {value!r}"


def read_cells(path: Path, wanted: Sequence[str], headers: Sequence[Sequence[str]] = ()) -> Cells:
    """Read a table.

    Args:
        wanted: names of columns, by which the header row and the sheet are recognised.
        headers: the names for a file without a header row. The one of the file's width is used.

    Raises:
        ConfigError: if the file is unreadable, too large, no table, or ambiguous.
    """
    search = _HeaderSearch(path, wanted, headers)
    try:
        _require_at_most(path, path.stat().st_size, BYTES_MAX, "bytes")
        if not path.is_file():
            raise ConfigError(f"{path}: not a file. Remedy: name a CSV, TSV, xlsx or Parquet file")
        with path.open("rb") as file:
            magic = file.read(4)
        read = {b"PAR1": _parquet, b"PK\x03\x04": _workbook}.get(magic, _delimited)
        return _only_records(read(path, search))
    except OSError as error:
        raise ConfigError(f"{path}: {error.strerror or 'damaged'}. Remedy: name a table that you can read") from error
    except (pa.ArrowException, UnicodeError) as error:
        raise _damaged(path, error) from error


def _damaged(path: Path, error: Exception) -> ConfigError:
    return ConfigError(f"{path}: damaged ({tidy(str(error)[:200])}). Remedy: save it again as CSV, xlsx or Parquet")


def _require_at_most(path: Path, count: int, limit: int, unit: str) -> None:
    if count > limit:
        raise ConfigError(f"{path}: at least {count:,} {unit}; the limit is {limit:,}. {_SMALLER}")


class _HeaderSearch:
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
            raise ConfigError(f"{self._path}: no rows. Remedy: name a table with a header and data")
        best = scores.index(max(scores))
        if scores[best][0]:
            # Above an index, the header has no name. It must not lose to a row whose class is named like the target.
            one_less = scores[best][0], scores[best][1] - 1
            best = next((i for i in range(best) if scores[i] == one_less and not head[i][0].strip()), best)
            return [tidy(cell[:LABEL_MAX]) for cell in head[best]], best + 1
        width = _usual_width(head)
        first = next((i for i, (_, filled) in enumerate(scores) if filled > 1 and len(head[i]) == width), best)
        for header in self._headers:
            if len(header) == width:
                return list(header), first
        shown = [tidy(cell[:40]) for cell in head[first]]
        if near := get_close_matches(self._wanted[0], shown, n=1):
            remedy = f"did you mean {near[0]!r}?"
        elif any(map(_NUMBER.fullmatch, shown)):
            remedy = f"add a header row, or name all {width} columns by --columns A,B,… (`header` in a schema)"
        else:
            remedy = "use the same names in the file and in the schema or options"
        raise ConfigError(
            f"{self._path}: no header names {listed(self._wanted)}; row {first + 1} has {listed(shown)}. "
            f"Remedy: {remedy}"
        )


def _usual_width(rows: Sequence[Sequence[str]]) -> int:
    widths = Counter(len(row) for row in rows if len(row) > 1)
    return max(widths, key=widths.__getitem__, default=1)


def _utf8(path: Path) -> tuple[bytes, tuple[str, ...]]:
    """The text in UTF-8 with Unix line ends, and a note if its encoding is a guess."""
    data, notes = path.read_bytes(), []
    if data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        data = data.decode("utf-32" if data.startswith(codecs.BOM_UTF32_LE) else "utf-16").encode()
    if b"\0" in data:
        line = data.count(b"\n", 0, data.index(0)) + 1
        raise ConfigError(
            f"{path}: neither xlsx, Parquet nor text: line {line} has a zero byte. Remedy: save it as CSV or xlsx"
        )
    if not data.isascii():
        try:
            data.decode()
        except UnicodeDecodeError:
            data = data.decode("cp1252").encode()
            notes.append(f"{path}: not UTF-8, so read as Windows-1252")
    data = data.removeprefix(codecs.BOM_UTF8).removesuffix(b"\x1a")
    return data.replace(b"\r\n", b"\n").replace(b"\r", b"\n"), tuple(notes)


def _head(data: bytes, delimiter: str) -> tuple[list[list[str]], list[int]]:
    """The first rows, and the byte at which each begins, and the last one ends."""
    stream, rows, starts = io.BytesIO(data[:_HEAD_BYTES]), [], [0]
    lines = (line.decode(errors="replace") for line in stream)
    with suppress(csv.Error):  # a cell of 128 KiB: this is not the delimiter, or Arrow finds the row
        for row in islice(csv.reader(lines, delimiter=delimiter), _HEAD_ROWS):
            rows.append([cell.strip().strip('"') for cell in row])
            starts.append(stream.tell())
    return rows, starts


def _delimited(path: Path, search: _HeaderSearch) -> Cells:
    data, notes = _utf8(path)
    heads = {delimiter: _head(data, delimiter) for delimiter in _DELIMITERS}

    def fit(delimiter: str) -> tuple[bool, int, int, bool]:
        rows = heads[delimiter][0]
        width = _usual_width(rows)
        regular = sum(len(row) == width > 1 for row in rows)
        mostly = 2 * regular >= sum(map(any, rows))
        # Commas and spaces also occur inside cells, so they lose a tie.
        return mostly, search.matches(rows), regular, delimiter not in ", "

    delimiter = max(heads, key=fit)
    head, starts = heads[delimiter]
    names, skipped = search.find(head)
    width, body = _usual_width(head[skipped:]), pa.py_buffer(data).slice(starts[skipped])
    if any(names[width:]) or any(any(row[len(names) :]) for row in head[skipped:]):
        width = len(names)  # only a delimiter at the end of the lines may set them apart from the header
    _require_at_most(path, width, COLUMNS_MAX, "columns")
    _require_at_most(path, width * data.count(b"\n", starts[skipped]), CELLS_MAX, "cells")
    if not body.size:
        raise ConfigError(f"{path}: no rows below the header. Remedy: name a table with data")
    irregular = _IrregularRows(path, delimiter, skipped)
    places = list(map(str, range(width)))
    try:
        table = pyarrow.csv.read_csv(
            pa.BufferReader(body),
            pyarrow.csv.ReadOptions(use_threads=False, column_names=places, block_size=4 * _HEAD_BYTES),
            pyarrow.csv.ParseOptions(
                delimiter=delimiter, newlines_in_values=True, ignore_empty_lines=False, invalid_row_handler=irregular
            ),
            pyarrow.csv.ConvertOptions(column_types=dict.fromkeys(places, pa.string())),
        )
    except pa.ArrowInvalid as error:
        raise irregular.refusal or _damaged(path, error) from error
    rows = np.delete(np.arange(len(table) + len(irregular.skipped)), irregular.skipped) + skipped + 1
    columns = table.columns
    del table
    quoted = b'"' in data
    for i, column in enumerate(columns):
        columns[i] = _trimmed(column)
        if quoted:
            _require_closed_quotes(path, columns[i], rows, delimiter, width)
            columns[i] = pc.replace_substring_regex(columns[i], '^"(.*)"$', r"\1")  # quoted after a space
    names = (names + [""] * width)[:width]
    return Cells(path, names, columns, rows, delimiter, notes + _remarks(path, irregular.remarks))


def _require_closed_quotes(path: Path, column: pa.Array, rows: NDArray[np.int64], delimiter: str, width: int) -> None:
    """A stray quotation mark makes one cell of the rows that follow it."""
    swallowed = pc.and_(
        pc.match_substring(column, "\n"), pc.greater_equal(pc.count_substring(column, delimiter), max(2, width - 1))
    )
    if (index := pc.index(swallowed, True).as_py()) >= 0:
        raise ConfigError(f"{path}, row {rows[index]}: a quotation mark encloses further rows. Remedy: close it")


class _IrregularRows:
    """Decides for Arrow about rows of another width: it skips blank ones and remarks, and refuses all others."""

    _SKIPPED_MAX = 100_000

    def __init__(self, path: Path, delimiter: str, above: int) -> None:
        self._path, self._delimiter, self._above = path, delimiter, above
        self.skipped: list[int] = []
        self.remarks: list[int] = []
        self.refusal: ConfigError | None = None

    def __call__(self, row: pyarrow.csv.InvalidRow) -> str:
        text, number = row.text.replace(self._delimiter, " ").strip(), self._above + row.number
        remark = "\n" not in text and (text.startswith("#") or row.actual_columns == 1) and _is_prose(text)
        if (remark or not text) and len(self.skipped) < self._SKIPPED_MAX:
            self.skipped.append(row.number - 1)
            self.remarks += [number] if remark else []
            return "skip"
        self.refusal = ConfigError(
            f"{self._path}, row {number}: {row.actual_columns} cells, but the table has {row.expected_columns} "
            f"columns. Remedy: give every column a cell, and put quotation marks around cells with {self._delimiter!r}"
        )
        return "error"


def _is_prose(text: str) -> bool:
    """Whether a lone cell is a remark. It may also be a value, or a row with another delimiter."""
    return (text.startswith("#") or " " in text) and max(map(text.count, ",;\t|")) < 2


def _remarks(path: Path, rows: Sequence[int]) -> tuple[str, ...]:
    return (f"{path}: skipped as a remark or a repeated header: row {listed(rows)}",) if rows else ()


def _workbook(path: Path, search: _HeaderSearch) -> Cells:
    import openpyxl

    try:
        with zipfile.ZipFile(path) as archive:
            _require_at_most(path, sum(part.file_size for part in archive.infolist()), BYTES_MAX, "unpacked bytes")
        with (
            warnings.catch_warnings(action="ignore"),  # of styles and extensions, which a table does not need
            path.open("rb") as file,
            closing(openpyxl.load_workbook(file, read_only=True, data_only=True)) as book,
        ):
            sheets = [sheet for sheet in book.worksheets if sheet.sheet_state == "visible"]
            sheet = _sheet_of_table(path, sheets, search)
            rows = list(_sheet_rows(path, sheet))
            with sheet._get_source() as source:
                markup = source.read()
    except ConfigError:
        raise
    except Exception as error:  # openpyxl passes on whatever its zip and XML readers raise
        raise _damaged(path, error) from error
    width = max(map(len, rows), default=0)
    names, skipped = search.find([row + [""] * (width - len(row)) for row in rows[:_HEAD_ROWS]])
    _require_no_hidden_values(path, markup, skipped)
    columns = [_trimmed(pa.array(cells[skipped:], pa.string())) for cells in zip_longest(*rows, fillvalue="")]
    return Cells(path, names, columns, np.arange(skipped, len(rows)) + 1)


def _require_no_hidden_values(path: Path, markup: bytes, header: int) -> None:
    """Refuse cells that show a value in a spreadsheet, and would be read as empty."""
    for merged in re.finditer(rb'mergeCell ref="([A-Z]{1,3}([0-9]{1,7}):[A-Z]{1,3}([0-9]{1,7}))"', markup):
        if header < int(merged[2]) < int(merged[3]):
            raise ConfigError(f"{path}: the cells {merged[1].decode()} are merged. Remedy: give each row its value")
    if formula := re.search(rb'<c r="(\w{2,10})"(?: s="\d{1,9}")?><f>[^<]*</f>(?:<v ?/>|<v></v>)?</c>', markup):
        raise ConfigError(
            f"{path}: the formula in {formula[1].decode()} has no result. Remedy: open and save it in a spreadsheet"
        )


def _sheet_of_table(path: Path, sheets: Sequence[Any], search: _HeaderSearch) -> Any:  # noqa: ANN401
    heads = [list(islice(_sheet_rows(path, sheet), _HEAD_ROWS)) for sheet in sheets]
    scores = [(search.matches(head), any(head)) for head in heads]
    best = [sheet for sheet, score in zip(sheets, scores, strict=True) if score == max(scores)]
    if len(best) > 1 and max(scores)[1]:
        titles = listed([sheet.title for sheet in best])
        raise ConfigError(f"{path}: each of the sheets {titles} could be the table. Remedy: hide or remove the others")
    return best[0]


def _sheet_rows(path: Path, sheet: Any) -> Iterator[list[str]]:  # noqa: ANN401
    sheet.reset_dimensions()  # some programs write wrong ones
    width = 1
    for number, values in enumerate(sheet.iter_rows(values_only=True), 1):
        row = [_cell_text(value) for value in values]
        while row and not row[-1]:
            row.pop()
        width = max(width, len(row))
        _require_at_most(path, width, COLUMNS_MAX, "columns")
        _require_at_most(path, number * width, WORKBOOK_CELLS_MAX, "cells in a workbook")
        yield row


def _cell_text(value: object) -> str:
    """A fourth decimal keeps the number 1.234 apart from a typed 1.234, which may mean 1234."""
    text = "" if value is None else str(value)
    return text + "0" if isinstance(value, float) and re.search(r"\.[0-9]{3}$", text) else text


def _parquet(path: Path, _: _HeaderSearch) -> Cells:
    from pyarrow import parquet

    about = parquet.read_metadata(path)
    _require_at_most(path, about.num_columns, COLUMNS_MAX, "columns")
    _require_at_most(path, about.num_columns * about.num_rows, CELLS_MAX, "cells")
    unpacked = sum(about.row_group(i).total_byte_size for i in range(about.num_row_groups))
    _require_at_most(path, unpacked, BYTES_MAX, "unpacked bytes")
    flat = [field.name for field in about.schema.to_arrow_schema() if not pa.types.is_nested(field.type)]
    with parquet.ParquetFile(path, read_dictionary=flat) as file:
        table = file.read(flat, use_threads=False)
    repeated = (chunk for column in table.columns if pa.types.is_dictionary(column.type) for chunk in column.chunks)
    texts = sum(pc.sum(pc.binary_length(one.dictionary).take(one.indices)).as_py() or 0 for one in repeated)
    _require_at_most(path, texts, BYTES_MAX, "unpacked bytes")
    names = ["" if name.startswith("__index_level_") else tidy(name[:LABEL_MAX]) for name in table.column_names]
    columns = [
        _widened(column)
        if pa.types.is_floating(column.type) or pa.types.is_decimal(column.type)
        else _trimmed(column.cast(pa.string()).fill_null(""))
        for column in table.columns
    ]
    return Cells(path, names, columns, np.arange(len(table)) + 1)


def _widened(column: pa.ChunkedArray) -> pa.Array:
    """The float64 of each number as it is printed. By its bits, the float32 6.4 would be above a threshold of 6.4."""
    printed = pa.types.is_float32(column.type) or pa.types.is_decimal(column.type)
    return (column.cast(pa.string()) if printed else column).cast(pa.float64()).combine_chunks()


def _trimmed(column: pa.Array) -> pa.Array:
    trimmed = pc.utf8_trim(column, " \t\n\r\xa0\u200b\u202f\u3000\ufeff")
    return trimmed.combine_chunks() if isinstance(trimmed, pa.ChunkedArray) else trimmed


def _only_records(cells: Cells) -> Cells:
    """Drop blank rows, blank columns without a name, remarks and repeated headers. Refuse a row of totals."""
    filled, as_header = np.zeros((2, len(cells.rows)), np.int16)
    names, columns = [], []
    for name, column in zip(cells.names, cells.columns, strict=True):
        text = pa.types.is_string(column.type)
        has = np.asarray(pc.not_equal(column, "") if text else column.is_valid())
        if name or has.any():
            names.append(name)
            columns.append(column)
            filled += has
            if name and text and not _NUMBER.fullmatch(name):
                as_header += np.asarray(pc.equal(column, name))
    remarks = (as_header > 1) & (2 * as_header > len(names))
    for index in np.flatnonzero(filled == 1)[-_HEAD_ROWS:] if len(names) > 2 else ():
        remarks[index] = _is_prose(str(columns[0][index].as_py()))
    keep = (filled > 0) & ~remarks
    if not keep.any():
        raise ConfigError(f"{cells.path}: no rows below the header. Remedy: name a table with data")
    if not keep.all():
        columns = [column.filter(keep) for column in columns]
    rows, last = cells.rows[keep], str(columns[0][-1].as_py())
    if _SUMMARY.fullmatch(last) and 0 < pc.index(columns[0], last).as_py() == len(rows) - 1:
        raise ConfigError(f"{cells.path}, row {rows[-1]}: {last!r} sums up other rows. Remedy: remove this row")
    notes = cells.notes + _remarks(cells.path, cells.rows[remarks].tolist())
    return Cells(cells.path, names, columns, rows, cells.delimiter, notes)
