"""Commands for tables: `schema`, `predict` and `coefficients`."""

import sys
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from p2pnode.cli.console import print_notes, print_result, print_status, warn_of_suffix
from p2pnode.cli.draft.data_options import Data, Decimal, Encoding, Layout, check_tables, inferred_schema
from p2pnode.cli.failures import warn_of_file
from p2pnode.cli.flags import Repeated, flatten_options
from p2pnode.cli.inspect.comparison import coefficient_table
from p2pnode.cli.options import AsJson, names
from p2pnode.errors import ConfigError
from p2pnode.export import set_words
from p2pnode.outputs.comparison import CoefficientJson
from p2pnode.sitedata.schema_file import schema_text
from p2pnode.sitedata.wording import counted
from p2pnode.system.files import exists
from p2pnode.system.json_text import dump_json, finite

if TYPE_CHECKING:
    from p2pnode.export.supported_tables import TableSet
    from p2pnode.sitedata.tables.model import TableModel

commands = typer.Typer()

_APPROXIMATE = "gradient descent has trained this model, so its coefficients may be far short of the estimate"

_UNITS = {"logistic": "log-odds", "multinomial": "log-odds", "cox": "log-hazard", "poisson": "log-rate"}


@commands.command()
@flatten_options
def schema(
    *,
    tables: Annotated[list[Path], typer.Argument(help="CSV, TSV, xlsx or Parquet files.")],
    layout: Layout,
    as_json: AsJson = False,
) -> None:
    """Infer the schema of tables, and print it. Edit it, and give it to `--schema`.

    Example:

      p2pnode schema a.csv b.xlsx --target outcome > schema.toml
    """
    found = inferred_schema(tables, layout)
    print_result(found.model_dump(), lambda _: schema_text(found).rstrip(), as_json=as_json)
    # Afterwards, as the remedy may be an edit of the schema.
    check_tables(found, Data(table=tables, decimal=layout.decimal, encoding=layout.encoding))


@commands.command()
@flatten_options
def predict(
    model: Annotated[Path, typer.Argument(help="A model that was trained on tables, from `export`.")],
    table: Annotated[Path, typer.Argument(help="A CSV, TSV, xlsx or Parquet file with the model's columns.")],
    out: Annotated[
        Path | None, typer.Option(help="File to write, in any of these formats; default: print CSV.")
    ] = None,
    keep: Annotated[str | None, typer.Option(help="Columns to copy to the result, a list."), Repeated()] = None,
    decimal: Decimal = None,
    as_json: AsJson = False,
    encoding: Encoding = None,
    calibrate: Annotated[
        Path | None, typer.Option(help="A table with the target. Shifts the predictions to be right on average there.")
    ] = None,
) -> None:
    """Predict the target of each row of a table. It needs only the model's file.

    If the set of --leave-one-out lies beside that file, each class gets its support, and each number its range.

    Example:

      p2pnode predict model.safetensors new.csv --keep id --out predictions.xlsx
    """
    from p2pnode.export.set_files import models_beside
    from p2pnode.sitedata.tables import own_intercept, predictions
    from p2pnode.sitedata.tables.model import TableModel

    loaded = TableModel.load(model)
    caveats, others = {**_left_out(model), **warn_of_file(model)}, _set_of(model, loaded)
    if calibrate is not None:
        loaded, note = predictions.calibrated(loaded, calibrate, decimal, encoding)
        others = others and others.calibrated(calibrate, decimal, encoding)
        print_notes(note)
    elif others is None and (own := own_intercept.read(file := own_intercept.beside(model), loaded)) is not None:
        loaded = own_intercept.shifted(loaded, own.shift)
        note = f"{file} fits these predictions to the patients of {own.site}. For other patients, remove that file"
        print_notes(f"{note}, or use --calibrate")
    rounded = not as_json or out is not None
    kept, add = names(keep) if keep else (), None if others is None else others.addition
    found = predictions.predict(loaded, table, kept, decimal, encoding, rounded=rounded, add=add)
    if out is not None:
        inputs = table, model, calibrate, *models_beside(model)
        if exists(out) and any(out.samefile(one) for one in inputs if one is not None):
            raise ConfigError(
                f"--out {out}: that is an input", remedy="choose another file", code="file.output-is-input"
            )
        found.save(out)
        warn_of_suffix(out, "CSV", (".csv", ".txt", ".tsv", ".xlsx", ".parquet"), ", or end it with .xlsx or .parquet")
        rows = len(found.table)
        result = {"predictions": str(out), "rows": rows, **caveats}
        print_result(result, lambda _: f"{out}: {rows:,} rows", as_json=as_json)
    elif as_json:
        print(dump_json(found.table.to_pylist(), indent=2))
    else:
        found.write_csv(sys.stdout)
    if found.empty_cells is not None:
        print_status("[bold]table[/]", f"{table}: {counted(len(found.table), 'row')}; {found.empty_cells}")
    print_notes(*found.notes)


def _left_out(model: Path) -> dict[str, str]:
    """Warns if this model leaves a member out, and returns the entry that names that member in a result."""
    from p2pnode.export.set_files import label_of

    if (label := label_of(model)) is None or label.left_out is None:
        return {}
    print_status("[yellow]warning[/]", f"{model}: {set_words.not_the_networks(label.left_out)}")
    return {"left_out": label.left_out}


def _set_of(model: Path, loaded: TableModel) -> TableSet | None:
    """Returns the model's set if that is complete. An incomplete one gives a warning, and no support at all."""
    from p2pnode.export.set_files import find_set
    from p2pnode.export.supported_tables import TableSet

    if (files := find_set(model)) is None:
        return None
    if (gap := files.gap) is not None:
        print_status("[yellow]warning[/]", f"these answers are not checked, so none can raise an alarm: {gap}")
        return None
    return TableSet.load(loaded, files)


@commands.command()
def coefficients(
    model: Annotated[Path, typer.Argument(help="A linear model that was trained on tables, from `export`.")],
    as_json: AsJson = False,
) -> None:
    """Print a linear model's coefficients in the columns' own units, with ratios if its run had estimates.

    They reproduce the model's predictions. For a paper, `p2pnode estimates` has the estimates with their intervals.

    Example:

      p2pnode coefficients model.safetensors
    """
    from p2pnode.config.newton import regression_of
    from p2pnode.sitedata.tables.model import TableModel
    from p2pnode.sitedata.tables.regression.undetermined import notes_on_model

    loaded = TableModel.load(model)
    found: list[CoefficientJson] = [finite(asdict(one)) for one in loaded.coefficients()]
    if not found:
        raise ConfigError(
            f"{model}: an MLP has no coefficients", remedy="train with --model linear", code="model.no-coefficients"
        )
    converged = None if loaded.outcome is None else loaded.outcome.converged
    result = {"coefficients": found, "converged": converged, **_left_out(model), **warn_of_file(model)}
    unit = _UNITS.get(regression_of(loaded.schema))
    print_result(result, lambda _: coefficient_table(found, unit), as_json=as_json)
    notes = [_APPROXIMATE] if loaded.outcome is None else notes_on_model(loaded.schema, loaded.scaler, loaded.outcome)
    if loaded.has_ratios:
        notes.append("one site can move these coefficients far. For effects, `p2pnode estimates` has safe intervals")
    else:
        notes.append("this model's run had no estimates, so its coefficients only serve to predict")
    print_notes(*notes)
