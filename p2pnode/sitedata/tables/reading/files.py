"""Reads the cells of a CSV, TSV, xlsx or Parquet file, and finds its header. The module `values` interprets the cells.

The file's content decides the format, and its name does not matter. Rows count from 1, as a spreadsheet shows them.
"""

import codecs
import csv
import io
import re
from collections.abc import Sequence
from dataclasses import replace
from itertools import islice
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.csv
from numpy.typing import NDArray

from p2pnode.config.data_schema import COLUMNS_MAX
from p2pnode.errors import ConfigError
from p2pnode.sitedata.picture_folders import NO_TABLE, refuse_pictures
from p2pnode.sitedata.tables.reading.cells import (
    BYTES_MAX,
    CELLS_MAX,
    HEAD_ROWS,
    NUMBER,
    Cells,
    HeaderSearch,
    damaged,
    require_at_most,
    trimmed,
    unsupported,
    usual_width,
)
from p2pnode.sitedata.wording import listed
from p2pnode.system.access import require_access

HEAD_BYTES = 2**20
"""The header of a text file must end within this many bytes."""

_BLOCK_BYTES = 2**22
_DELIMITERS = ",;\t| "
_SUMMARY = re.compile(r"(grand |sub)?totals?:?|sum(me)?:?|average:?|mean:?|gesamt:?", re.IGNORECASE)
_OTHER_FORMATS = {
    b"\xd0\xcf\x11\xe0": "an xls workbook, or one with a password",
    b"PARE\x15": "encrypted Parquet",
    b"\x1f\x8b": "a file that gzip has packed",
    b"$FL2": "a file of SPSS",
    b"<stata_dta>": "a file of Stata",
    b"ARROW1": "a Feather file",
}
_NAME_ENCODING = (
    'name its encoding, such as --encoding cp1251, gb18030 or shift_jis (in node.toml: encoding = "cp1251")'
)


def read_cells(
    path: Path, wanted: Sequence[str], headers: Sequence[Sequence[str]] = (), encoding: str | None = None
) -> Cells:
    """Reads a CSV, TSV, xlsx or Parquet file, and returns its column names and its data rows.

    Blank rows, remarks and repeated headers are left out.

    Args:
        wanted: the column names by which the header row, and the sheet of a workbook, are recognised.
        headers: lists of column names for a file without a header row. The list that has the file's width is used.
        encoding: the encoding of a text file that is not UTF-8 and has no byte order mark.

    Raises:
        ConfigError: if the file is unreadable, too large, ambiguous, or not a table.
    """
    search = HeaderSearch(path, wanted, headers)
    try:
        require_at_most(path, path.stat().st_size, BYTES_MAX, "bytes")
        refuse_pictures(path, NO_TABLE)
        if not path.is_file():
            raise ConfigError(
                f"{path}: not a file", remedy="name a CSV, TSV, xlsx or Parquet file", code="table.not-a-file"
            )
        with path.open("rb") as file:
            magic = file.read(16)
        if other := next((what for mark, what in _OTHER_FORMATS.items() if magic.startswith(mark)), None):
            raise unsupported(path, other)
        # The libraries for Parquet and xlsx take time to load, so they are imported only when needed.
        if magic.startswith(b"PAR1"):
            from p2pnode.sitedata.tables.reading.parquet_files import read_parquet

            return _only_records(read_parquet(path))
        if magic.startswith(b"PK\x03\x04"):
            from p2pnode.sitedata.tables.reading.workbooks import read_workbook

            return _only_records(read_workbook(path, search))
        return _only_records(_delimited(path, search, encoding))
    except pa.ArrowNotImplementedError as error:
        raise unsupported(path, f"a feature of this file ({str(error)[:200]!r})") from error
    except OSError as error:
        require_access(path, code="table.unreadable")
        raise ConfigError(
            f"{path}: {error.strerror or 'damaged'}", remedy="name a table that you can read", code="table.unreadable"
        ) from error
    except (pa.ArrowException, UnicodeError) as error:
        raise damaged(path, error) from error


def _utf8(path: Path, encoding: str | None) -> tuple[bytes, tuple[str, ...]]:
    """Reads a text file, and returns its content in UTF-8 with Unix line ends, together with notes for the user.

    A byte order mark takes precedence over `encoding`. A file that is not UTF-8 and has no known encoding is read as
    Windows-1252, and a note reports this guess.

    Raises:
        ConfigError: if the file is not text, or cannot be decoded.
    """
    data, notes = path.read_bytes(), []
    if data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        data = data.decode("utf-32" if data.startswith(codecs.BOM_UTF32_LE) else "utf-16").encode()
    elif encoding is not None and not _is_plain_utf8(data, encoding):
        data = _recoded(path, data, encoding)
    if b"\0" in data:
        line = data.count(b"\n", 0, data.index(0)) + 1
        raise ConfigError(
            f"{path}: neither xlsx, Parquet nor text: line {line} has a zero byte",
            remedy="save it as CSV or xlsx; for UTF-16 without a byte order mark, add --encoding utf-16-le",
            code="table.not-text",
        )
    if not _is_utf8(data):
        data = _recoded(path, data, "cp1252")
        word = re.findall(rb"[A-Za-z]{0,12}[\x80-\xff][A-Za-z\x80-\xff]{0,24}", data[:HEAD_BYTES])[:1]
        shown = "".join(f", as in {one.decode(errors='ignore')!r}" for one in word)
        notes.append(f"{path}: not UTF-8, so read as Windows-1252{shown}. If that is wrong, {_NAME_ENCODING}")
    data = data.removeprefix(codecs.BOM_UTF8).removesuffix(b"\x1a")
    return data.replace(b"\r\n", b"\n").replace(b"\r", b"\n"), tuple(notes)


def _is_utf8(data: bytes) -> bool:
    try:
        return data.isascii() or bool(data.decode())
    except UnicodeDecodeError:
        return False


def _is_plain_utf8(data: bytes, encoding: str) -> bool:
    """Returns whether the data should be read as UTF-8 although the user has named another `encoding`.

    One `--encoding` option applies to several files, some of which may be UTF-8. Data with a zero byte or an escape
    character do not count as UTF-8, because text in UTF-16 or ISO 2022 can also be valid UTF-8.

    Raises:
        ConfigError: if the encoding is unknown.
    """
    try:
        "".encode(encoding)
    except (LookupError, ValueError) as error:
        raise ConfigError(
            f"encoding = {encoding!r}: no such encoding", remedy=_NAME_ENCODING, code="table.unknown-encoding"
        ) from error
    return b"\0" not in data and b"\x1b" not in data and _is_utf8(data)


def _recoded(path: Path, data: bytes, encoding: str) -> bytes:
    """Converts the data from `encoding` to UTF-8. Raises `ConfigError` with the first line that cannot be decoded."""
    try:
        return data.decode(encoding).encode()
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, error.start) + 1
        raise ConfigError(
            f"{path}: neither UTF-8 nor {encoding}, see line {line}",
            remedy=_NAME_ENCODING,
            code="table.wrong-encoding",
        ) from error


def _head(data: bytes, delimiter: str) -> tuple[list[list[str]], list[int]]:
    """Splits the first rows of a text file into cells at this delimiter, and returns these rows and their byte offsets.

    The offsets give the start of each row, followed by the end of the last row.
    """
    stream, rows, starts = io.BytesIO(data[:HEAD_BYTES]), [], [0]
    lines = (line.decode(errors="replace") for line in stream)
    # By default, the csv module fails on a cell above 128 KiB.
    usual_limit = csv.field_size_limit(HEAD_BYTES)
    try:
        for row in islice(csv.reader(lines, delimiter=delimiter), HEAD_ROWS):
            rows.append([cell.strip().strip('"') for cell in row])
            starts.append(stream.tell())
    finally:
        csv.field_size_limit(usual_limit)
    return rows, starts


def _delimited(path: Path, search: HeaderSearch, encoding: str | None) -> Cells:
    """Reads a text table such as CSV or TSV, after detecting its encoding, its delimiter and its header."""
    data, notes = _utf8(path, encoding)
    heads = {delimiter: _head(data, delimiter) for delimiter in _DELIMITERS}

    def fit(delimiter: str) -> tuple[bool, int, int, bool]:
        """Returns a sort key that is larger the better this delimiter splits the file's first rows into a table."""
        rows = heads[delimiter][0]
        width = usual_width(rows)
        regular = sum(len(row) == width > 1 for row in rows)
        mostly = 2 * regular >= sum(map(any, rows))
        # Commas and spaces also occur inside cells, so they lose a tie.
        return mostly, search.matches(rows), regular, delimiter not in ", "

    delimiter = max(heads, key=fit)
    head, starts = heads[delimiter]
    is_cut = starts[-1] == HEAD_BYTES < len(data)
    beyond = f"row {len(head)} ends beyond the first {HEAD_BYTES:,} bytes, which are the limit for a header"
    try:
        names, skipped = search.find(head)
    except ConfigError as error:
        # A wrongly guessed encoding may have garbled the names, so the error includes the note on that guess.
        text = f"{error.text}; {beyond}" if is_cut and error.code == "table.no-header" else error.text
        raise error.reworded(text, ". ".join((error.remedy, *notes))) from error
    width, body = usual_width(head[skipped:]), pa.py_buffer(data).slice(starts[skipped])
    if any(names[width:]) or any(any(row[len(names) :]) for row in head[skipped:]):
        # The rows may differ in width from the header only by delimiters at the ends of lines.
        width = len(names)
    require_at_most(path, width, COLUMNS_MAX, "columns")
    if is_cut and skipped == len(head):
        raise ConfigError(
            f"{path}: {beyond}", remedy="shorten the names of the columns, and any title", code="table.too-large"
        )
    _require_few_cells(path, data, starts[skipped], delimiter, width)
    if not body.size:
        raise ConfigError(f"{path}: no rows below the header", remedy="name a table with data", code="table.no-rows")
    table, irregular = _parsed(path, body, delimiter, width, skipped)
    rows = np.delete(np.arange(len(table) + len(irregular.skipped)), irregular.skipped) + skipped + 1
    columns = table.columns
    del table
    quoted = b'"' in data
    for i, column in enumerate(columns):
        columns[i] = trimmed(column)
        if quoted:
            _require_closed_quotes(path, columns[i], rows, delimiter, i, width)
            # Arrow keeps the quotation marks of a cell that begins with a space, so they are removed here.
            columns[i] = pc.replace_substring_regex(columns[i], '^"(.*)"$', r"\1")
    names = (names + [""] * width)[:width]
    return Cells(path, names, columns, rows, delimiter, notes + _remarks(path, irregular.remarks))


def _require_few_cells(path: Path, data: bytes, start: int, delimiter: str, width: int) -> None:
    """Raises `ConfigError` if the rows from the offset `start` have more than `CELLS_MAX` cells, without parsing them.

    A line end within a quoted cell ends no row.
    """
    rows, too_many = data.count(b"\n", start) + (not data.endswith(b"\n")), CELLS_MAX // width + 1
    if rows >= too_many and _has_line_with_open_quote(data, start):
        # This count is slow. As in Arrow, a quotation mark opens a cell only at the cell's start.
        quoted = rf'(?<![^{delimiter}\n])"[^"]*+(?:""[^"]*+)*+"'
        so_many_rows = rf'(?:(?!\Z)(?:[^"\n]++|{quoted}|")*+(?:\n|\Z)){{{too_many}}}+'
        rows = too_many if re.compile(so_many_rows.encode()).match(data, start) else 0
    require_at_most(path, rows * width, CELLS_MAX, "cells")


def _has_line_with_open_quote(data: bytes, start: int) -> bool:
    """Returns whether a line from the offset `start` has an odd number of quotation marks."""
    is_open = False
    for at in range(start, len(data), _BLOCK_BYTES) if b'"' in data else ():
        block = np.frombuffer(data[at : at + _BLOCK_BYTES], np.uint8)
        quoted = np.logical_xor.accumulate(block == ord('"')) ^ is_open
        if quoted[block == ord("\n")].any():
            return True
        is_open = bool(quoted[-1])
    return False


def _parsed(path: Path, body: pa.Buffer, delimiter: str, width: int, above: int) -> tuple[pa.Table, "_IrregularRows"]:
    """Parses the rows below the header as text, and returns them together with the record of the skipped rows.

    Arrow parses in blocks, which saves memory, but it fails on a row that is longer than a block. The blocks then grow.

    Args:
        width: the number of columns in the table.
        above: the number of rows that precede `body` in the file.
    """
    places, block = list(map(str, range(width))), _BLOCK_BYTES
    while True:
        irregular = _IrregularRows(path, delimiter, above)
        reading = pyarrow.csv.ReadOptions(use_threads=False, column_names=places, block_size=block)
        parsing = pyarrow.csv.ParseOptions(
            delimiter=delimiter, newlines_in_values=True, ignore_empty_lines=False, invalid_row_handler=irregular
        )
        as_text = pyarrow.csv.ConvertOptions(column_types=dict.fromkeys(places, pa.string()))
        try:
            return pyarrow.csv.read_csv(pa.BufferReader(body), reading, parsing, as_text), irregular
        except pa.ArrowInvalid as error:
            if irregular.refusal is not None or block >= body.size:
                raise irregular.refusal or damaged(path, error) from error
        block = min(8 * block, body.size)


def _require_closed_quotes(
    path: Path, column: pa.Array, rows: NDArray[np.int64], delimiter: str, place: int, width: int
) -> None:
    """Raises `ConfigError` if a stray quotation mark has merged several rows of a text file into one cell of this
    column.

    A cell may also hold a genuine note of several lines. So a cell is refused only if its lines look like data rows.

    Args:
        rows: the number that each row has in the file.
        place: the position of the column in the table, counted from 0.
        width: the number of columns in the table.
    """

    def is_data(line: str, delimiters: int) -> bool:
        cells = line.split(delimiter)
        prose = all(cell.startswith(" ") for cell in cells[1:]) and not any(map(NUMBER.fullmatch, cells))
        return len(cells) == delimiters + 1 and not prose

    doubtful = pc.and_(
        pc.match_substring(column, "\n"), pc.greater_equal(pc.count_substring(column, delimiter), max(2, width - 1))
    )
    for index in np.flatnonzero(doubtful):
        first, *lines = column[index].as_py().split("\n")
        # A second stray mark in the same column ends the cell within a row.
        two_parts = first.count(delimiter) == width - 1 - place and is_data(f"{first} {lines[-1]}", width - 1)
        if two_parts or any(is_data(line, width - 1) for line in lines):
            raise ConfigError(
                f"{path}, row {rows[index]}: a quotation mark encloses further rows",
                remedy="close it",
                code="table.unclosed-quote",
            )


class _IrregularRows:
    """Handles each row in which Arrow's CSV reader finds another number of cells than the table has columns.

    It lets Arrow skip blank rows and remarks, and makes Arrow stop at any other such row.

    Attributes:
        skipped: the positions of the skipped rows below the header, counted from 0.
        remarks: the numbers that the skipped remarks have in the file.
        refusal: the error for the row at which Arrow stopped, or None.
    """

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
            f"{self._path}, row {number}: {row.actual_columns} cells, but the table has {row.expected_columns} columns",
            remedy=f"give every column a cell, and put quotation marks around cells with {self._delimiter!r}",
            code="table.wrong-cell-count",
        )
        return "error"


def _is_prose(text: str) -> bool:
    """Returns whether the only text in a row looks like a remark, and not like a value or a row with another delimiter.

    A remark begins with "#" or contains a space, and has no comma, semicolon, tab or bar more than once.
    """
    return (text.startswith("#") or " " in text) and max(map(text.count, ",;\t|")) < 2


def _remarks(path: Path, rows: Sequence[int]) -> tuple[str, ...]:
    """Returns a note that lists the rows that were skipped as remarks or repeated headers, or no note if there are
    none.
    """
    return (f"{path}: skipped as a remark or a repeated header: row {listed(rows)}",) if rows else ()


def _only_records(cells: Cells) -> Cells:
    """Returns the table without blank rows, remarks, repeated headers, and blank columns that have no name.

    Raises:
        ConfigError: if no row is left, or if the last row holds totals or means of the other rows.
    """
    filled, as_header = np.zeros((2, len(cells.rows)), np.int16)
    names, columns = [], []
    for name, column in zip(cells.names, cells.columns, strict=True):
        text = pa.types.is_string(column.type)
        has = np.asarray(pc.not_equal(column, "") if text else column.is_valid())
        if name or has.any():
            names.append(name)
            columns.append(column)
            filled += has
            if name and text and not NUMBER.fullmatch(name):
                as_header += np.asarray(pc.equal(column, name))
    remarks = (as_header > 1) & (2 * as_header > len(names))
    for index in np.flatnonzero(filled == 1)[-HEAD_ROWS:] if len(names) > 2 else ():
        remarks[index] = _is_prose(str(columns[0][index].as_py()))
    keep = (filled > 0) & ~remarks
    if not keep.any():
        raise ConfigError(
            f"{cells.path}: no rows below the header", remedy="name a table with data", code="table.no-rows"
        )
    if not keep.all():
        columns = [column.filter(keep) for column in columns]
    rows, last = cells.rows[keep], str(columns[0][-1].as_py())
    if _SUMMARY.fullmatch(last) and 0 < pc.index(columns[0], last).as_py() == len(rows) - 1:
        raise ConfigError(
            f"{cells.path}, row {rows[-1]}: {last!r} sums up other rows",
            remedy="remove this row",
            code="table.summary-row",
        )
    notes = cells.notes + _remarks(cells.path, cells.rows[remarks].tolist())
    return replace(cells, names=names, columns=columns, rows=rows, notes=notes)
