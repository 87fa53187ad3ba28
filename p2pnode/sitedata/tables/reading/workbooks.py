"""Reads the cells of an xlsx workbook with openpyxl's parser of sheets.

It avoids `openpyxl.load_workbook`, which refuses styles that spreadsheet programs accept, and can take a minute before
it reads a cell. Its read-only mode also hides merged cells, and formulas without a saved result.
"""

import io
import warnings
import zipfile
from collections.abc import Iterator
from itertools import zip_longest
from pathlib import Path
from typing import IO, Any
from xml.etree.ElementTree import Element

import numpy as np
import pyarrow as pa
from openpyxl.cell.text import Text
from openpyxl.reader.excel import ExcelReader
from openpyxl.styles.numbers import BUILTIN_FORMATS, is_date_format, is_timedelta_format
from openpyxl.utils import get_column_letter
from openpyxl.worksheet._reader import FORMULA_TAG, VALUE_TAG, WorkSheetParser
from openpyxl.xml.constants import ARC_STYLE, SHARED_STRINGS, SHEET_MAIN_NS
from openpyxl.xml.functions import fromstring, iterparse

from p2pnode.config.data_schema import COLUMNS_MAX, name_key
from p2pnode.errors import ConfigError
from p2pnode.sitedata.tables.reading.cells import (
    BYTES_MAX,
    CELLS_MAX,
    HEAD_ROWS,
    WORKBOOK_CELLS_MAX,
    Cells,
    HeaderSearch,
    require_at_most,
    trimmed,
    unreadable,
)
from p2pnode.sitedata.wording import listed

_STRICT = b"http://purl.oclc.org/ooxml/"


def read_workbook(path: Path, search: HeaderSearch) -> Cells:
    """Reads the table in an xlsx workbook, from the visible sheet that has the most of the wanted column names.

    Raises:
        ConfigError: if the workbook is damaged or too large, or if its sheet or header cannot be identified.
    """
    try:
        # openpyxl warns of extensions, which a table does not need.
        with path.open("rb") as file, warnings.catch_warnings(action="ignore"):
            sheet = _Workbook(path, file).table(search)
            rows = sheet.rows()
    except ConfigError:
        raise
    except Exception as error:  # openpyxl passes on whatever its zip and XML readers raise
        raise unreadable(path, error) from error
    width = max(map(len, rows), default=0)
    names, above = search.find([row + [""] * (width - len(row)) for row in rows[:HEAD_ROWS]])
    faults: dict[str, ConfigError] = {}
    for places, fault in sheet.hidden_values(above):
        for name in names[places]:
            faults.setdefault(name_key(name), fault)
    columns = [trimmed(pa.array(cells[above:], pa.string())) for cells in zip_longest(*rows, fillvalue="")]
    return Cells(path, names, columns, np.arange(above, len(rows)) + 1, faults=faults)


def _require_small(path: Path, rows: int, width: int) -> None:
    require_at_most(path, width, COLUMNS_MAX, "columns")
    remedy = f"save it as CSV or Parquet, which may have {CELLS_MAX:,} cells"
    require_at_most(path, rows * width, WORKBOOK_CELLS_MAX, "cells in a workbook", remedy)


class _Workbook:
    """Opens the parts of a workbook that its cells need."""

    def __init__(self, path: Path, file: IO[bytes]) -> None:
        self._path, reader = path, ExcelReader(file, keep_links=False)
        require_at_most(path, sum(part.file_size for part in reader.archive.infolist()), BYTES_MAX, "unpacked bytes")
        if any(_STRICT in reader.archive.read(name) for name in reader.valid_files if name.endswith("workbook.xml")):
            reader.archive = _StrictArchive(file)
        reader.read_manifest()
        reader.read_workbook()
        self._archive, self._epoch, self._texts = reader.archive, reader.wb.epoch, _SharedStrings(reader)
        self._parts = {
            sheet.name: link.target
            for sheet, link in reader.parser.find_sheets()
            if sheet.state == "visible" and "chartsheet" not in link.Type and link.target in reader.valid_files
        }
        # Only its number format distinguishes a date from a number.
        styles = fromstring(self._archive.read(ARC_STYLE) if ARC_STYLE in reader.valid_files else "<none/>")
        own = {int(one.get("numFmtId")): one.get("formatCode") for one in styles.iterfind("{*}numFmts/{*}numFmt")}
        numbers = [int(style.get("numFmtId", 0)) for style in styles.iterfind("{*}cellXfs/{*}xf")]
        codes = [own.get(number, BUILTIN_FORMATS.get(number)) for number in numbers]
        self._dates = {style for style, code in enumerate(codes) if is_date_format(code)}
        self._durations = {style for style in self._dates if is_timedelta_format(codes[style])}

    def table(self, search: HeaderSearch) -> _Sheet:
        """Returns the parser of the sheet that has the most wanted column names in one row."""
        heads = {title: self._sheet(title).rows(HEAD_ROWS) for title in self._parts}
        scores = {title: (search.matches(head), any(head)) for title, head in heads.items()}
        title, *others = (title for title in scores if scores[title] == max(scores.values()))
        if others and any(heads[title]):
            cause = f"{self._path}: each of the sheets {listed([title, *others])} could be the table"
            raise ConfigError(cause, remedy="hide or remove the others", code="table.ambiguous-sheet")
        _require_small(self._path, self._count_rows(title), max(map(len, heads[title]), default=0))
        return self._sheet(title)

    def _sheet(self, title: str) -> _Sheet:
        source = self._archive.open(self._parts[title])
        return _Sheet(self._path, source, self._texts, True, self._epoch, self._dates, self._durations)

    def _count_rows(self, title: str) -> int:
        """Counts a sheet's rows up to the last one with a value, a hundred times as fast as parsing them would.

        The size that a sheet states may be absent or wrong, and it counts cells that only have a format.
        """
        markup: bytes = self._archive.read(self._parts[title])
        end = markup.rfind(b"sheetData>")
        closing = markup[markup.rfind(b"<", 0, end) : end]  # It is "</", followed by any prefix of the namespace.
        last = max(markup.rfind(closing + name, 0, end) for name in (b"v>", b"is>"))
        return 0 if min(end, last) < 0 else markup.count(closing + b"row>", 0, last) + 1


class _StrictArchive(zipfile.ZipFile):
    """Presents a workbook in the format Strict Open XML with the ordinary namespaces, which alone openpyxl knows."""

    def open(self, *given: Any, **named: Any) -> IO[bytes]:  # noqa: ANN401
        part = super().open(*given, **named).read().replace(_STRICT + b"spreadsheetml/main", SHEET_MAIN_NS.encode())
        usual = b"http://schemas.openxmlformats.org/officeDocument/2006/"
        return io.BytesIO(part.replace(_STRICT + b"officeDocument/", usual))


class _SharedStrings:
    """Holds the texts to which cells refer by index, and parses them only as far as they are needed."""

    def __init__(self, reader: ExcelReader) -> None:
        part = reader.package.find(SHARED_STRINGS)
        self._unread = iter(()) if part is None else iterparse(reader.archive.open(part.PartName.removeprefix("/")))
        self._read: list[str] = []

    def __getitem__(self, index: int) -> str:
        while index >= len(self._read) and (event := next(self._unread, None)):
            if (element := event[1]).tag == f"{{{SHEET_MAIN_NS}}}si":
                self._read.append(Text.from_tree(element).content.replace("x005F_", ""))  # an escaped underscore
                element.clear()
        return self._read[index]


class _Sheet(WorkSheetParser):  # type: ignore[misc]
    """Parses one sheet, and remembers for each column the last row with a formula that has no saved result."""

    def __init__(self, path: Path, *given: object) -> None:
        super().__init__(*given)
        self._path, self._formulas = path, dict[int, int]()

    def parse_cell(self, element: Element) -> tuple[int, str]:
        """Returns the cell's column, counted from 1, and its value as text.

        A float with exactly three decimals gets a trailing 0. This distinguishes the number 1.234 from the typed text
        "1.234", which may mean 1234.
        """
        cell = super().parse_cell(element)
        if (value := cell["value"]) is not None:
            text = str(value)
            return cell["column"], text + "0" if isinstance(value, float) and text[-4:-3] == "." else text
        # A formula of the type "str" with an empty value has a result, which is the empty text.
        if element.find(FORMULA_TAG) is not None and (element.get("t") != "str" or element.find(VALUE_TAG) is None):
            self._formulas[cell["column"]] = cell["row"]
        return cell["column"], ""

    def rows(self, last: int | None = None) -> list[list[str]]:
        """Returns the rows up to the number `last`, without the empty cells and rows at the ends."""
        rows, width = list[list[str]](), 1
        for number, cells in self.parse():
            if last is not None and number > last:
                break
            texts = {column: text for column, text in cells if text}
            width = max(width, max(texts, default=0))
            # A sheet may end in a million empty rows that only have a format.
            _require_small(self._path, number, width if texts else 1)
            if texts:
                rows += [[]] * (number - len(rows))
                rows[number - 1] = [texts.get(column, "") for column in range(1, max(texts) + 1)]
        return rows

    def hidden_values(self, above: int) -> Iterator[tuple[slice, ConfigError]]:
        """Yields the columns in which a spreadsheet program shows a value that the file does not store, and the error.

        Args:
            above: the number of rows that precede the data. Cells in these rows are ignored.
        """
        for cells in self.merged_cells.mergeCell if self.merged_cells else ():
            if above < cells.min_row < cells.max_row:
                cause, places = f"the cells {cells.ref} are merged", slice(cells.min_col - 1, cells.max_col)
                yield places, ConfigError(cause, remedy="give each row its value", code="table.merged-cells")
        for column, row in self._formulas.items():
            if row > above:
                cause = f"the formula in {get_column_letter(column)}{row} has no result"
                remedy = "open and save the file in a spreadsheet"
                yield slice(column - 1, column), ConfigError(cause, remedy=remedy, code="table.formula-without-result")
