"""Reads the cells of an xlsx workbook.

It also detects cells in which a spreadsheet program shows a value that the file does not store: merged cells, and
formulas without a saved result.
"""

import io
import re
import warnings
import zipfile
from collections.abc import Iterator, Sequence
from contextlib import closing
from itertools import islice, zip_longest
from pathlib import Path
from typing import IO, Any
from xml.etree import ElementTree

import numpy as np
import pyarrow as pa
from openpyxl.utils import column_index_from_string

from p2pnode.config.data_schema import COLUMNS_MAX, name_key, tidy
from p2pnode.errors import ConfigError
from p2pnode.sitedata.tables.reading.cells import (
    BYTES_MAX,
    CELLS_MAX,
    HEAD_ROWS,
    WORKBOOK_CELLS_MAX,
    Cells,
    HeaderSearch,
    damaged,
    require_at_most,
    trimmed,
    unsupported,
)
from p2pnode.sitedata.tables.reading.lazy_workbook import open_workbook
from p2pnode.sitedata.wording import listed

_STRICT = {
    b"http://purl.oclc.org/ooxml/spreadsheetml/main": b"http://schemas.openxmlformats.org/spreadsheetml/2006/main",
    b"http://purl.oclc.org/ooxml/officeDocument/": b"http://schemas.openxmlformats.org/officeDocument/2006/",
}
"""This table maps the XML namespaces of the format Strict Open XML to those of an ordinary xlsx workbook."""

_MERGED = re.compile(rb"""mergeCell\s+ref=["'](([A-Z]{1,3})([0-9]{1,7}):([A-Z]{1,3})([0-9]{1,7}))["']""")
_FORMULA = re.compile(
    rb"<(?:\w+:)?c\b([^<>]*)>\s*<(?:\w+:)?f\b[^<>]*(?:/>|(?<!/)>[^<]*</[\w:]+>)\s*"
    rb"(<(?:\w+:)?v\s*/>|<(?:\w+:)?v></[\w:]+>)?\s*</(?:\w+:)?c>"
)
"""This pattern matches the XML of a cell that has a formula, but whose saved result is empty or absent."""


def read_workbook(path: Path, search: HeaderSearch) -> Cells:
    """Reads the table in an xlsx workbook, from the visible sheet that has the most of the wanted column names.

    Raises:
        ConfigError: if the workbook is damaged, unsupported or too large, or if its sheet or header cannot be
            identified.
    """
    try:
        with zipfile.ZipFile(path) as archive:
            _require_workbook(path, archive)
            try:
                with _plain_copy(archive) if _is_strict(archive) else path.open("rb") as file:
                    rows, markup = _table_sheet(path, file, search)
            except ConfigError:
                raise
            except Exception:
                # openpyxl refuses some styles and properties that spreadsheet programs accept.
                rows, markup = _table_sheet(path, _plain_copy(archive), search)
    except ConfigError:
        raise
    except (TypeError, AttributeError, NotImplementedError) as error:
        raise unsupported(path, f"a part of this workbook ({tidy(str(error)[:200])})") from error
    except Exception as error:  # openpyxl passes on whatever its zip and XML readers raise
        raise damaged(path, error) from error
    width = max(map(len, rows), default=0)
    names, skipped = search.find([row + [""] * (width - len(row)) for row in rows[:HEAD_ROWS]])
    faults: dict[str, ConfigError] = {}
    for places, fault in _hidden_values(markup, skipped):
        for name in names[places]:
            faults.setdefault(name_key(name), fault)
    columns = [trimmed(pa.array(cells[skipped:], pa.string())) for cells in zip_longest(*rows, fillvalue="")]
    return Cells(path, names, columns, np.arange(skipped, len(rows)) + 1, faults=faults)


def _require_workbook(path: Path, archive: zipfile.ZipFile) -> None:
    """Raises `ConfigError` if the zip archive is too large after decompression, or is not an xlsx workbook."""
    require_at_most(path, sum(part.file_size for part in archive.infolist()), BYTES_MAX, "unpacked bytes")
    if not any(re.search(r"(?i)workbook\w*\.xml$", name) for name in archive.namelist()):
        raise unsupported(path, "an archive that is no xlsx workbook, such as zip, ods or xlsb")


def _is_strict(archive: zipfile.ZipFile) -> bool:
    """Returns whether the workbook was saved in the format Strict Open XML."""
    books = (archive.read(name) for name in archive.namelist() if name.endswith("workbook.xml"))
    return any(namespace in book for book in books for namespace in _STRICT)


def _table_sheet(path: Path, file: IO[bytes], search: HeaderSearch) -> tuple[list[list[str]], bytes]:
    """Finds the visible sheet that holds the table, and returns its rows as texts together with its raw XML."""
    with (
        # openpyxl warns of styles and extensions, which a table does not need.
        warnings.catch_warnings(action="ignore"),
        closing(open_workbook(file)) as book,
    ):
        visible = [sheet for sheet in book.worksheets if sheet.sheet_state == "visible"]
        sheet, head = _sheet_of_table(path, visible, search)
        with sheet._get_source() as source:
            markup = source.read()
        _require_few_cells(path, _rows_to_last_value(markup) * max(map(len, head), default=0))
        rows = list(_sheet_rows(path, sheet))
    while rows and not rows[-1]:
        rows.pop()
    return rows, markup


def _require_few_cells(path: Path, cells: int) -> None:
    if cells > WORKBOOK_CELLS_MAX:
        raise ConfigError(
            f"{path}: at least {cells:,} cells in a workbook; the limit is {WORKBOOK_CELLS_MAX:,}",
            remedy=f"save it as CSV or Parquet, which may have {CELLS_MAX:,} cells",
            code="table.too-large",
        )


def _rows_to_last_value(markup: bytes) -> int:
    """Counts the rows in a sheet's XML up to the last one with a value, a hundred times as fast as parsing it would.

    The size that a sheet states is of no use here. It may be absent or wrong, and it counts cells that only have a
    format.
    """
    end = markup.rfind(b"sheetData>")
    closing_tag = markup[markup.rfind(b"<", 0, end) : end]  # It is "</", followed by any prefix of the namespace.
    last = max(markup.rfind(closing_tag + name, 0, end) for name in (b"v>", b"is>"))
    return 0 if min(end, last) < 0 else markup.count(closing_tag + b"row>", 0, last) + 1


def _plain_copy(archive: zipfile.ZipFile) -> IO[bytes]:
    """Returns a simplified copy of the workbook in memory, for files that openpyxl cannot read as they are.

    The copy uses the ordinary XML namespaces, and has no document properties and no chart sheets. Its styles keep only
    the number formats.
    """
    with zipfile.ZipFile(copy := io.BytesIO(), "w") as plain:
        for name in dict.fromkeys(archive.namelist()):
            if name.startswith("docProps/") or "chartsheets/" in name:
                continue
            part = archive.read(name)
            for strict, usual in _STRICT.items():
                part = part.replace(strict, usual)
            plain.writestr(name, _number_formats(part) if name == "xl/styles.xml" else part)
    return copy


def _number_formats(styles: bytes) -> bytes:
    """Returns the XML of a workbook's styles with everything but the number formats removed.

    The number formats must stay, because only they distinguish dates from numbers.
    """
    root = ElementTree.fromstring(styles)
    root[:] = [*root.findall("{*}numFmts"), *root.findall("{*}cellXfs")]
    for style in root.iterfind("{*}cellXfs/*"):
        number = style.get("numFmtId", "0")
        style.clear()
        style.set("numFmtId", number)
    return bytes(ElementTree.tostring(root))


def _hidden_values(markup: bytes, header: int) -> Iterator[tuple[slice, ConfigError]]:
    """Finds the cells that show a value in a spreadsheet program but would be read as empty.

    These are cells that are merged across rows, and formulas without a saved result. For each, the function yields the
    positions of the affected columns, and an error with cause and remedy.

    Args:
        markup: the XML of the sheet.
        header: the number of rows that precede the data. Cells in these rows are ignored.
    """
    for merged in _MERGED.finditer(markup):
        cells, left, top, right, bottom = (part.decode() for part in merged.groups())
        if header < int(top) < int(bottom):
            places = slice(column_index_from_string(left) - 1, column_index_from_string(right))
            cause = f"the cells {cells} are merged"
            yield places, ConfigError(cause, remedy="give each row its value", code="table.merged-cells")
    for formula in _FORMULA.finditer(markup):
        # A formula of the type "str" with an empty value has a result, which is the empty text.
        if formula[2] and re.search(rb"""\bt=["']str""", formula[1]):
            continue
        if (at := re.search(rb"""\br=["'](([A-Z]{1,3})([0-9]{1,7}))""", formula[1])) is None:
            yield slice(None), _no_result("a formula")
        elif int(at[3]) > header:
            number = column_index_from_string(at[2].decode())
            yield slice(number - 1, number), _no_result(f"the formula in {at[1].decode()}")


def _no_result(formula: str) -> ConfigError:
    return ConfigError(
        f"{formula} has no result",
        remedy="open and save the file in a spreadsheet",
        code="table.formula-without-result",
    )


def _sheet_of_table(path: Path, sheets: Sequence[Any], search: HeaderSearch) -> tuple[Any, list[list[str]]]:
    """Returns the sheet that has the most wanted column names in one row, together with its first rows.

    Raises:
        ConfigError: if sheets with content tie.
    """
    heads = [list(islice(_sheet_rows(path, sheet), HEAD_ROWS)) for sheet in sheets]
    scores = [(search.matches(head), any(head)) for head in heads]
    best = [sheet for sheet, score in zip(sheets, scores, strict=True) if score == max(scores)]
    if len(best) > 1 and max(scores)[1]:
        titles = listed([sheet.title for sheet in best])
        raise ConfigError(
            f"{path}: each of the sheets {titles} could be the table",
            remedy="hide or remove the others",
            code="table.ambiguous-sheet",
        )
    return best[0], heads[scores.index(max(scores))]


def _sheet_rows(path: Path, sheet: Any) -> Iterator[list[str]]:  # noqa: ANN401
    """Yields each row of the sheet as texts, without its trailing empty cells. Raises `ConfigError` if the sheet is too
    large.
    """
    width = 1
    for number, values in enumerate(sheet.iter_rows(values_only=True), 1):
        row = [_cell_text(value) for value in values]
        while row and not row[-1]:
            row.pop()
        width = max(width, len(row))
        require_at_most(path, width, COLUMNS_MAX, "columns")
        # A sheet may end in a million empty rows that only have a format.
        _require_few_cells(path, number * width if row else number)
        yield row


def _cell_text(value: object) -> str:
    """Returns the value of a workbook's cell as text, and the empty text for an empty cell.

    A float with exactly three decimals gets a trailing 0. This distinguishes the number 1.234 from the typed text
    "1.234", which may mean 1234.
    """
    text = "" if value is None else str(value)
    return text + "0" if isinstance(value, float) and re.search(r"\.[0-9]{3}$", text) else text
