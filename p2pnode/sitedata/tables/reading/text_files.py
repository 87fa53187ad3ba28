"""Reads the cells of a text table, such as CSV or TSV, with Arrow's CSV reader."""

import codecs
import csv
import io
import re
from collections.abc import Iterator
from itertools import islice
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.csv
from numpy.typing import NDArray

from p2pnode.config.data_schema import COLUMNS_MAX
from p2pnode.errors import ConfigError
from p2pnode.sitedata.tables.reading.cells import (
    BYTES_MAX,
    CELLS_MAX,
    HEAD_ROWS,
    NUMBER,
    SAVE_AGAIN,
    Cells,
    HeaderSearch,
    is_remark,
    no_rows,
    require_at_most,
    trimmed,
    usual_width,
)

HEAD_BYTES = 2**20
"""The header of a text file must end within this many bytes."""

_BLOCK_BYTES = 2**22
_SKIPPED_MAX = 100_000
_NAME_ENCODING = (
    'name its encoding, such as --encoding cp1251, shift_jis or utf-16-le (in node.toml: encoding = "cp1251")'
)


def read_text(path: Path, search: HeaderSearch, encoding: str | None) -> Cells:
    """Reads a text table. Its delimiter is the one that splits the first rows into a table with the wanted names."""
    data, used = _decoded(path, encoding)
    delimiter, head, starts = max(
        (_head(data, mark) for mark in ",;\t| "), key=lambda one: _fit(one[0], one[1], search)
    )
    notes = []
    if encoding is None and used == "cp1252":
        letters = sorted(set(re.sub(rb"[\0-\x7f]", b"", data[:HEAD_BYTES]).decode(errors="ignore")))
        shown = f", with characters such as {''.join(letters[:8])!r}" if letters else ""  # A word may be a name.
        notes.append(f"{path}: not UTF-8, so read as Windows-1252{shown}. If that is wrong, {_NAME_ENCODING}")
    is_cut = starts[-1] == HEAD_BYTES < len(data)
    beyond = f"row {len(head)} ends beyond the first {HEAD_BYTES:,} bytes, which are the limit for a header"
    try:
        names, above = search.find(head)
    except ConfigError as error:  # A wrong encoding may have garbled the names.
        text = f"{error.text}; {beyond}" if is_cut else error.text
        raise error.reworded(text, ". ".join((error.remedy, *notes))) from error
    if is_cut and above == len(head):
        raise ConfigError(f"{path}: {beyond}", remedy="shorten the names, and any title", code="table.too-large")
    start, width = starts[above], usual_width(head[above:])
    if any(names[width:]) or any(any(row[len(names) :]) for row in head[above:]):
        width = len(names)  # The rows may differ in width from the header only by delimiters at the ends of lines.
    require_at_most(path, width, COLUMNS_MAX, "columns")
    if start == len(data):
        raise no_rows(path)
    count, is_quoted = data.count(b"\n", start) + (not data.endswith(b"\n")), b'"' in data
    if count * width > CELLS_MAX and is_quoted:  # A line end within a quoted cell ends no row.
        count = sum(1 for _ in islice(_rows(data, start, delimiter), CELLS_MAX // width + 1))
    require_at_most(path, count * width, CELLS_MAX, "cells")
    columns, rows, remarks = _parsed(path, pa.py_buffer(data).slice(start), delimiter, width, above)
    del data
    for place, column in enumerate(columns):
        columns[place] = trimmed(column)
        if is_quoted:
            _require_closed_quotes(path, columns[place], rows, delimiter, place, width)
            # Arrow keeps the quotation marks of a cell that begins with a space.
            columns[place] = pc.replace_substring_regex(columns[place], '^"(.*)"$', r"\1")
    return Cells(path, (names + [""] * width)[:width], columns, rows, delimiter, tuple(notes), remarks)


def _decoded(path: Path, named: str | None) -> tuple[bytes, str]:
    """Returns a text file in UTF-8 with Unix line ends, and the encoding that it has.

    One `--encoding` applies to several files. So it yields to a byte order mark, and to text that is valid UTF-8,
    unless this has the zero bytes of UTF-16 or the escapes of ISO 2022.
    """
    data, encodings = path.read_bytes(), ["utf-8", named or "cp1252"]
    if data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        encodings = ["utf-32" if data.startswith(codecs.BOM_UTF32_LE) else "utf-16"]
    elif named and (b"\0" in data or b"\x1b" in data):
        encodings = [named]
    try:
        "".encode(encodings[-1])
    except (LookupError, ValueError) as error:
        cause = f"encoding = {named!r}: no such encoding"
        raise ConfigError(cause, remedy=_NAME_ENCODING, code="table.unknown-encoding") from error
    # A statistical detector would take many short tables in Windows-1252 for Windows-1250, and garble their names.
    for encoding in encodings:
        try:
            data = data if encoding == "utf-8" and data.isascii() else data.decode(encoding).encode()
        except UnicodeDecodeError as error:
            at = error.start
        else:
            if (at := data.find(b"\0")) < 0:
                data = data.removeprefix(codecs.BOM_UTF8).removesuffix(b"\x1a")
                return data.replace(b"\r\n", b"\n").replace(b"\r", b"\n"), encoding
    line, what = data.count(b"\n", 0, at) + 1, "a zero byte" if data[at] == 0 else f"the byte {data[at]:#x}"
    raise ConfigError(
        f"{path}: neither xlsx, Parquet nor text in {' or '.join(encodings)}: line {line} has {what}",
        remedy=f"{SAVE_AGAIN}. If it is text, {_NAME_ENCODING}",
        code="table.not-text",
    )


def _head(data: bytes, delimiter: str) -> tuple[str, list[list[str]], list[int]]:
    """Returns the delimiter, the first rows as it splits them, and the offsets of the rows' boundaries."""
    rows = list(islice(_rows(data[:HEAD_BYTES], 0, delimiter), HEAD_ROWS))
    return delimiter, [[cell.strip().strip('"') for cell in row] for row, _ in rows], [0, *(end for _, end in rows)]


def _fit(delimiter: str, head: list[list[str]], search: HeaderSearch) -> tuple[bool, int, int, bool]:
    """Returns a sort key that is larger the better a delimiter has split the first rows into a table.

    The wanted names settle cases in which `csv.Sniffer` and CleverCSV fail, such as cells like `120|80` or of prose.
    """
    width = usual_width(head)
    regular = sum(len(row) == width > 1 for row in head)
    # Commas and spaces also occur inside cells, so they lose a tie.
    return 2 * regular >= sum(map(any, head)), search.matches(head), regular, delimiter not in ", "


def _rows(data: bytes, start: int, delimiter: str) -> Iterator[tuple[list[str], int]]:
    """Yields the cells of each row from the offset `start`, with the offset of the row's end."""
    (stream := io.BytesIO(data)).seek(start)
    usual_limit = csv.field_size_limit(BYTES_MAX)
    try:
        for row in csv.reader((line.decode(errors="replace") for line in stream), delimiter=delimiter):
            yield row, stream.tell()
    finally:
        csv.field_size_limit(usual_limit)


def _parsed(
    path: Path, body: pa.Buffer, delimiter: str, width: int, above: int
) -> tuple[list[pa.ChunkedArray], NDArray[np.int64], list[int]]:
    """Parses the rows below the header, and returns the columns as text, the rows' numbers, and those of remarks.

    Arrow parses in blocks, which saves memory, but it fails on a row that is longer than a block. The blocks then grow.
    """
    odd: dict[int, str] = {}
    wrong: list[pyarrow.csv.InvalidRow] = []

    def on_odd_row(row: pyarrow.csv.InvalidRow) -> str:
        text = odd[row.number] = row.text.replace(delimiter, " ").strip()
        is_alone = "\n" not in text and (text.startswith("#") or row.actual_columns == 1)
        if (not text or (is_alone and is_remark(text))) and len(odd) <= _SKIPPED_MAX:
            return "skip"
        wrong.append(row)
        return "error"

    places, block = list(map(str, range(width))), _BLOCK_BYTES
    parsing = pyarrow.csv.ParseOptions(
        delimiter=delimiter, newlines_in_values=True, ignore_empty_lines=False, invalid_row_handler=on_odd_row
    )
    as_text = pyarrow.csv.ConvertOptions(column_types=dict.fromkeys(places, pa.string()))
    while not wrong:
        reading = pyarrow.csv.ReadOptions(use_threads=False, column_names=places, block_size=block)
        try:
            table = pyarrow.csv.read_csv(pa.BufferReader(body), reading, parsing, as_text)
        except pa.ArrowInvalid:
            if block >= body.size and not wrong:
                raise
            block = min(8 * block, body.size)
        else:
            rows = np.delete(np.arange(len(table) + len(odd)), [number - 1 for number in odd]) + above + 1
            return table.columns, rows, [above + number for number, text in odd.items() if text]
    raise ConfigError(
        f"{path}, row {above + wrong[0].number}: {wrong[0].actual_columns} cells, but the table has {width} columns",
        remedy=f"give every column a cell, and put quotation marks around cells with {delimiter!r}",
        code="table.wrong-cell-count",
    )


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
