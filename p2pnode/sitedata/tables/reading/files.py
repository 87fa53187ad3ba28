"""Reads the cells of a CSV, TSV, xlsx or Parquet file. The module `values` interprets the cells.

The file's content decides the format, and its name does not matter. Rows count from 1, as a spreadsheet shows them.
"""

import re
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from p2pnode.errors import ConfigError
from p2pnode.sitedata.picture_folders import NO_TABLE, refuse_pictures
from p2pnode.sitedata.tables.reading.cells import (
    BYTES_MAX,
    HEAD_ROWS,
    NUMBER,
    Cells,
    HeaderSearch,
    is_remark,
    no_rows,
    require_at_most,
    unreadable,
)
from p2pnode.sitedata.tables.reading.text_files import read_text
from p2pnode.sitedata.wording import listed
from p2pnode.system.access import require_access

_SUMMARY = re.compile(r"(grand |sub)?totals?:?|sum(me)?:?|average:?|mean:?|gesamt:?", re.IGNORECASE)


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
            magic = file.read(4)
        # The libraries for Parquet and xlsx take time to load, so they are imported only when needed.
        if magic == b"PAR1":
            from p2pnode.sitedata.tables.reading.parquet_files import read_parquet

            return _only_records(read_parquet(path))
        if magic == b"PK\x03\x04":
            from p2pnode.sitedata.tables.reading.workbooks import read_workbook

            return _only_records(read_workbook(path, search))
        return _only_records(read_text(path, search, encoding))
    except OSError as error:
        require_access(path, code="table.unreadable")
        raise ConfigError(
            f"{path}: {error.strerror or 'damaged'}", remedy="name a table that you can read", code="table.unreadable"
        ) from error
    except (pa.ArrowException, UnicodeError) as error:
        raise unreadable(path, error) from error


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
        remarks[index] = is_remark(str(columns[0][index].as_py()))
    keep = (filled > 0) & ~remarks
    if not keep.any():
        raise no_rows(cells.path)
    if not keep.all():
        columns = [column.filter(keep) for column in columns]
    rows, last = cells.rows[keep], str(columns[0][-1].as_py())
    if _SUMMARY.fullmatch(last) and 0 < pc.index(columns[0], last).as_py() == len(rows) - 1:
        raise ConfigError(
            f"{cells.path}, row {rows[-1]}: {last!r} sums up other rows",
            remedy="remove this row",
            code="table.summary-row",
        )
    skipped = sorted([*cells.remarks, *cells.rows[remarks].tolist()])
    notes = (f"{cells.path}: skipped as a remark or a repeated header: row {listed(skipped)}",) if skipped else ()
    return replace(cells, names=names, columns=columns, rows=rows, notes=cells.notes + notes)
