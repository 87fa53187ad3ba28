"""Predicts the target of each row of a table, and writes the result so that a spreadsheet runs none of its text."""

import csv
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import chain
from pathlib import Path
from typing import Any, TextIO

import numpy as np
import pyarrow as pa

from p2pnode.config.data_schema import tidy
from p2pnode.errors import ConfigError, disk_errors
from p2pnode.sitedata.evaluation.comparison import Scores, format_of
from p2pnode.sitedata.statistics import Numbers
from p2pnode.sitedata.tables import missing_values, outcomes, own_intercept, site_notes
from p2pnode.sitedata.tables.model import TableModel
from p2pnode.sitedata.tables.outcome_scores import scores_of
from p2pnode.sitedata.tables.reading.cells import INPUTS_MAX
from p2pnode.sitedata.tables.reading.values import DecimalMark, Values
from p2pnode.sitedata.tables.rows import SCALED_MAX, matrix, open_table, target_of
from p2pnode.sitedata.tables.schema.listed_columns import whole_names
from p2pnode.sitedata.wording import counted
from p2pnode.system.overwriting import head, require_replaceable

_SHEET_ROWS_MAX = 2**20 - 1
_GUESSES = {
    "accuracy": "the commonest class has",
    "mean absolute error": "of the median:",
    "deviance": "of the mean rate:",
}
_FORMULA = re.compile(r"(^|(?<=[,;]))(?=[ \"]*[-=+@＝＋－＠])")
"""Also after a comma or semicolon: a spreadsheet may split the line at either."""

type Addition = tuple[dict[str, pa.Array], str]
"""An addition is some further columns for the predictions, by name, and a note that explains them."""


@dataclass(frozen=True)
class Predictions:
    """An Arrow table with a row for each of the file's, notes for the owner, and a summary of any empty cells."""

    table: pa.Table
    notes: list[str]
    empty_cells: str | None = None

    def write_csv(self, file: TextIO, delimiter: str = ",") -> None:
        """Text that would be a formula gets an apostrophe in front."""
        write_rows(self._rows(), file, delimiter)

    def save(self, path: Path) -> None:
        """Write xlsx, Parquet, TSV or else CSV, as the name says. It replaces only earlier predictions."""
        require_replaceable(path, _has_predictions, "--out")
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
            raise ConfigError(
                f"--out {path}: a sheet holds {_SHEET_ROWS_MAX:,} rows",
                remedy="write CSV or Parquet",
                code="predict.sheet-too-large",
            )
        with path.open("wb") as file:
            book = Workbook(write_only=True)
            sheet = book.create_sheet("predictions")
            for row in self._rows():
                cells = [WriteOnlyCell(sheet, value) for value in row]
                for cell in cells:
                    cell.data_type = {str: "s", bool: "b"}.get(type(cell.value), "n")
                sheet.append(cells)
            book.save(file)

    def _rows(self) -> Iterator[list[Any]]:
        batches = (zip(*batch.to_pydict().values(), strict=True) for batch in self.table.to_batches(8192))
        for row in chain([self.table.column_names], chain.from_iterable(batches)):
            yield [tidy(cell) if isinstance(cell, str) else cell for cell in row]


def _has_predictions(path: Path) -> bool:
    """Returns whether a file has the heading that `predict` writes, and in a workbook no further sheet."""
    if (start := head(path)).startswith(b"PK"):
        from openpyxl import load_workbook

        with path.open("rb") as file:
            (sheet,) = load_workbook(file, read_only=True).worksheets
            names = list(map(str, next(sheet.values)))
    elif start.startswith(b"PAR1"):
        from pyarrow import parquet

        names = parquet.read_schema(path).names
    else:
        text = start.decode("utf-8-sig", "replace")
        names = next(csv.reader(text.splitlines(), delimiter=text[len("row")]))
    return names[0] == "row" and any(name.startswith(("predicted ", "hazard ratio of ")) for name in names)


def write_rows(rows: Iterable[Sequence[object]], file: TextIO, delimiter: str = ",") -> None:
    """Write CSV. Text that would be a formula gets an apostrophe in front. All text must be printable."""
    writer = csv.writer(file, delimiter=delimiter, lineterminator="\n")
    writer.writerows([_inert(cell) if isinstance(cell, str) else cell for cell in row] for row in rows)


def _inert(text: str) -> str:
    return text if re.fullmatch(r"-[0-9]+([.,][0-9]+)?", text) else _FORMULA.sub("'", text)


def predict(
    model: TableModel,
    path: Path,
    keep: Sequence[str] = (),
    decimal: DecimalMark | None = None,
    encoding: str | None = None,
    *,
    rounded: bool = True,
    add: Callable[[Values, Numbers, Numbers, bool], Addition] | None = None,
) -> Predictions:
    """Each row's number in the file, its cells in the columns to `keep`, the prediction, and the probabilities.

    Args:
        rounded: whether the numbers have only the digits that a reader needs.
        add: makes further columns from the file's values, its rows, the model's outputs, and `rounded`.

    Raises:
        ConfigError: if the file does not fit the model's schema, or a column to keep has the name of a further one.
    """
    values, target = open_table(path, model.schema, decimal, encoding), target_of(model.schema)
    rows = _rows(model, values)
    outputs = model.predict(rows)
    kept = {name: values.cells.column(name) for name in whole_names(keep, values.cells.names)}
    found = {"row": values.cells.rows, **kept}
    if target.classes:
        found[f"predicted {target.name}"] = pa.array(target.classes).take(outputs.argmax(1))
        numbers = {f"probability of {name}": outputs[:, i] for i, name in enumerate(target.classes)}
        found |= _columns(model, numbers, rounded)
    else:
        found |= number_columns(model, values, outputs[:, 0], rounded)
    notes = [*values.cells.notes, *_doubts(model, values, rows), *_quality(model, values, outputs)]
    if add is not None:
        added, note = add(values, rows, outputs, rounded)
        if taken := [name for name in kept if name in added]:
            raise ConfigError(
                f"--keep {taken[0]}: the predictions have a column of this name",
                remedy="rename the column in the table",
                code="predict.column-name-taken",
            )
        found, notes = found | added, [*notes, note]
    empty_cells = missing_values.summary(model.schema.columns, rows) if np.isnan(rows).any() else None
    return Predictions(pa.table(found), notes, empty_cells)


def read_rows(model: TableModel, path: Path) -> tuple[Numbers, list[str]]:
    """Returns the rows of a table's file as the model takes them, and the notes on what looks doubtful in them.

    Raises:
        ConfigError: if the file does not fit the model's schema.
    """
    values = open_table(path, model.schema, None)
    rows = _rows(model, values)
    return rows, [*values.cells.notes, *_doubts(model, values, rows)]


def number_columns(model: TableModel, values: Values, predictions: Numbers, rounded: bool) -> dict[str, pa.Array]:
    """The columns of a model without classes. Where a row has an exposure, its rate also gives a count."""
    found, exposure = {model.meaning: predictions}, model.schema.exposure
    if exposure is not None and values.cells.has(exposure.name):
        outcomes.require_period(values, exposure, lengths := values.of(exposure))
        found[f"predicted {target_of(model.schema).name}"] = predictions * lengths
    return _columns(model, found, rounded)


def _columns(model: TableModel, numbers: dict[str, Numbers], rounded: bool) -> dict[str, pa.Array]:
    return {name: pa.array(_round(model, one) if rounded else one, from_pandas=True) for name, one in numbers.items()}


def _round(model: TableModel, numbers: Numbers) -> Numbers:
    """A rate or a hazard ratio may be tiny, so it keeps six significant digits."""
    if model.schema.loss is None:
        return numbers.round(4 if target_of(model.schema).classes else 5 - int(np.log10(model.scaler.scale[-1])))
    factors = 10.0 ** (5 - np.floor(np.log10(numbers.clip(1e-17, 1e5))))
    return np.asarray((numbers * factors).round() / factors)


def _scores(model: TableModel, values: Values, predictions: Numbers) -> Scores | None:
    """On the rows whose outcome is known; None if there is none.

    Raises:
        ConfigError: if a column of the outcome is missing, or does not fit the schema.
    """
    outcome = matrix(values, model.schema.row_columns[len(model.schema.columns) :])
    if not (known := ~np.isnan(outcome[:, -1])).any():
        return None
    known &= ~outcomes.unobserved(values, model.schema, outcome)[0]
    return scores_of(model.schema, predictions[known], outcome[known])


def _rows(model: TableModel, values: Values) -> Numbers:
    rows, classes = matrix(values, model.schema.columns), target_of(model.schema).classes
    if len(rows) * len(classes) > INPUTS_MAX // 2:
        raise ConfigError(
            f"{values.cells.path}: too many rows for {len(classes):,} classes",
            remedy="split the file",
            code="predict.too-many-rows",
        )
    for column, cells in zip(model.schema.columns, rows.T, strict=True):
        site_notes.require_known_categories(values, column, cells)
    return rows


def calibrated(
    model: TableModel, path: Path, decimal: DecimalMark | None = None, encoding: str | None = None
) -> tuple[TableModel, str]:
    """The model with its intercepts fitted anew, so that its mean prediction for this table is right; and a note.

    Raises:
        ConfigError: if the file does not fit the model's schema, or has too few rows of a class.
    """
    if model.schema.loss == "cox":
        raise ConfigError(
            "--calibrate: a Cox model gives hazard ratios, which have no level to adjust",
            remedy="leave it out",
            code="predict.cox-not-calibratable",
        )
    values, target = open_table(path, model.schema, decimal, encoding), target_of(model.schema)
    scores, is_count = _scores(model, values, model.predict(_rows(model, values))), model.schema.loss == "poisson"
    truth = np.empty(0) if scores is None or scores.truth is None else scores.truth
    counts = own_intercept.informative_rows(model, truth)
    what = (
        f"the class {target.classes[counts.argmin()]!r}"
        if target.classes
        else f"a {target.name!r}" + " above 0" * is_count
    )
    if scores is None or (outputs := scores.outputs) is None or counts.min() < own_intercept.ROWS_MIN:
        raise ConfigError(
            f"--calibrate {path}: {counted(int(counts.min()), 'row')} with {what}",
            remedy=f"name a table with at least {own_intercept.ROWS_MIN}",
            code="predict.too-few-calibration-rows",
        )
    if target.classes:
        moved = (
            f"the mean risk of {target.classes[-1]!r} from {outputs[:, -1].mean():.1%} to {counts[-1] / len(truth):.1%}"
        )
    else:
        moved = f"the mean prediction from {outputs.mean():.4g} to {truth.mean():.4g}"
    shift = own_intercept.shift_for(model, outputs, truth)
    return own_intercept.shifted(model, shift), f"calibrating on {path} moved {moved} there"


def _doubts(model: TableModel, values: Values, rows: Numbers) -> Iterator[str]:
    for column, cells in zip(model.schema.columns, rows.T, strict=True):
        yield from site_notes.of_column(values, column, cells)
    yield from missing_values.of_prediction(model.schema.columns, rows, values.cells.rows)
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
        scores = _scores(model, values, outputs)
    except ConfigError as error:
        yield f"not compared with the target: {error}"
        return
    if scores is None or np.isnan(value := scores.values.mean()):
        return
    form = format_of(scores.measure)
    quality = f"{scores.measure} {value:{form}}"
    if (guess := scores.guessing) is not None:
        quality += f" ({_GUESSES[scores.measure]} {guess:{form}})"
    quality += "".join(f", {name} {one.value:.3f}" for name, one in scores.estimates.items())
    yield f"{quality} on the {len(scores.values):,} rows that have {target.name!r}, any training rows included"
