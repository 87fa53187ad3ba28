"""Predicts the target of each row of a table, and writes the result so that a spreadsheet runs none of its text."""

import csv
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import chain
from pathlib import Path
from typing import Any, TextIO

import numpy as np
import pyarrow as pa

from p2pnode.config.data_schema import tidy
from p2pnode.errors import ConfigError, disk_errors
from p2pnode.sitedata.statistics import Numbers
from p2pnode.sitedata.tables.model import TableModel
from p2pnode.sitedata.tables.rows import INPUTS_MAX, SCALED_MAX, matrix, open_table, target_of
from p2pnode.sitedata.tables.values import DecimalMark, Values
from p2pnode.sitedata.wording import counted, listed

_SHEET_ROWS_MAX = 2**20 - 1
_FORMULA = re.compile(r"(^|(?<=[,;]))(?=[ \"]*[-=+@＝＋－＠])")
"""Also after a comma or semicolon: a spreadsheet may split the line at either."""


@dataclass(frozen=True)
class Predictions:
    """An Arrow table with a row for each of the file's, and notes for the owner."""

    table: pa.Table
    notes: list[str]

    def write_csv(self, file: TextIO, delimiter: str = ",") -> None:
        """Text that would be a formula gets an apostrophe in front."""
        writer = csv.writer(file, delimiter=delimiter, lineterminator="\n")
        writer.writerows([_inert(cell) if isinstance(cell, str) else cell for cell in row] for row in self._rows())

    def save(self, path: Path) -> None:
        """Write xlsx, Parquet, TSV or else CSV, as the name says."""
        with disk_errors(path):
            if (suffix := path.suffix.lower()) == ".xlsx":
                self._save_workbook(path)
            elif suffix == ".parquet":
                from pyarrow import parquet

                parquet.write_table(self.table, path)
            else:
                with path.open("w", encoding="utf-8-sig", newline="") as file:  # Excel needs the mark
                    self.write_csv(file, "\t" if suffix == ".tsv" else ",")

    def _save_workbook(self, path: Path) -> None:
        from openpyxl import Workbook
        from openpyxl.cell import WriteOnlyCell

        if len(self.table) > _SHEET_ROWS_MAX:
            raise ConfigError(f"--out {path}: a sheet holds {_SHEET_ROWS_MAX:,} rows. Remedy: write CSV or Parquet")
        with path.open("wb") as file:
            book = Workbook(write_only=True)
            sheet = book.create_sheet("predictions")
            for row in self._rows():
                cells = [WriteOnlyCell(sheet, value) for value in row]
                for cell in cells:
                    cell.data_type = "s" if isinstance(cell.value, str) else "n"
                sheet.append(cells)
            book.save(file)

    def _rows(self) -> Iterator[list[Any]]:
        batches = (zip(*batch.to_pydict().values(), strict=True) for batch in self.table.to_batches(8192))
        for row in chain([self.table.column_names], chain.from_iterable(batches)):
            yield [tidy(cell) if isinstance(cell, str) else cell for cell in row]


def _inert(text: str) -> str:
    return text if re.fullmatch(r"-[0-9]+([.,][0-9]+)?", text) else _FORMULA.sub("'", text)


def predict(model: TableModel, path: Path, keep: Sequence[str] = (), decimal: DecimalMark | None = None) -> Predictions:
    """Each row's number in the file, its cells in the columns to `keep`, the prediction, and the probabilities.

    Raises:
        ConfigError: if the file does not fit the model's schema.
    """
    values, target = open_table(path, model.schema, decimal), target_of(model.schema)
    rows = matrix(values, model.schema.columns)
    if len(rows) * len(target.classes) > INPUTS_MAX // 2:
        raise ConfigError(f"{path}: too many rows for {len(target.classes):,} classes. Remedy: split the file")
    outputs = model.predict(rows)
    found = {"row": values.cells.rows, **{name: values.cells.column(name) for name in keep}}
    if target.classes:
        found[f"predicted {target.name}"] = pa.array(target.classes).take(outputs.argmax(1))
        found |= {f"probability of {name}": outputs[:, i].round(4) for i, name in enumerate(target.classes)}
    else:
        found[f"predicted {target.name}"] = outputs[:, 0].round(5 - int(np.log10(model.scaler.scale[-1])))
    notes = [*values.cells.notes, *_doubts(model, values, rows), *_quality(model, values, outputs)]
    return Predictions(pa.table(found), notes)


def _doubts(model: TableModel, values: Values, rows: Numbers) -> Iterator[str]:
    if (empty := np.isnan(rows).any(1)).any():
        yield f"filled in empty cells: row {listed(values.cells.rows[empty].tolist())}"
    numbers = [(one.name, cells) for one, cells in zip(model.schema.columns, rows.T, strict=True) if not one.categories]
    for (name, cells), centre, scale in zip(numbers, model.scaler.centre, model.scaler.scale, strict=False):
        if (far := np.abs(cells - centre) > SCALED_MAX * scale).any():
            yield (
                f"{values.cells.place(name, int(far.argmax()))} is far from the training data, {centre:.4g} ± "
                f"{scale:.3g}, and was clipped ({counted(int(far.sum()), 'such cell')}). Remedy: check its unit"
            )
        elif (np.abs(cells - centre) > 3 * scale).mean() > 0.5:
            yield (
                f"most of column {name!r} is far from the training data, {centre:.4g} ± {scale:.3g}. "
                "Remedy: check its unit"
            )


def _quality(model: TableModel, values: Values, outputs: Numbers) -> Iterator[str]:
    target = target_of(model.schema)
    if not values.cells.has(target.name):
        return
    try:
        truth = values.of(target)
    except ConfigError as error:
        yield f"not compared with the target: {error}"
        return
    if (known := ~np.isnan(truth)).any():
        right, errors = (outputs.argmax(1) == truth)[known], np.abs(outputs[:, 0] - truth)[known]
        quality = f"accuracy {right.mean():.1%}" if target.classes else f"mean absolute error {errors.mean():.4g}"
        yield f"{quality} on the {known.sum():,} rows that have {target.name!r}, any training rows included"
