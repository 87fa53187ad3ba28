"""Commands for tables: `schema`, `predict` and `coefficients`."""

import sys
from dataclasses import asdict
from pathlib import Path
from typing import Annotated

import typer

from p2pnode.cli.console import print_result, print_status
from p2pnode.cli.draft.data_options import Data, Decimal, Encoding, Layout, check_tables, inferred_schema
from p2pnode.cli.flags import flatten_options
from p2pnode.cli.inspect.comparison import coefficient_table
from p2pnode.cli.inspect.comparison import joining as joining
from p2pnode.cli.options import AsJson, names
from p2pnode.cli.repeats import CommaList
from p2pnode.errors import ConfigError
from p2pnode.export.file_formats import refuse_onnx, wrong_suffix
from p2pnode.sitedata.schema_file import schema_text
from p2pnode.sitedata.wording import counted
from p2pnode.system.json_text import dump_json

commands = typer.Typer()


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
def predict(
    model: Annotated[Path, typer.Argument(help="A model that was trained on tables, from `export`.")],
    table: Annotated[Path, typer.Argument(help="A CSV, TSV, xlsx or Parquet file with the model's columns.")],
    out: Annotated[
        Path | None, typer.Option(help="File to write, in any of these formats; default: print CSV.")
    ] = None,
    keep: Annotated[str | None, typer.Option(help="Columns to copy to the result, a list."), CommaList()] = None,
    decimal: Decimal = None,
    as_json: AsJson = False,
    encoding: Encoding = None,
    calibrate: Annotated[
        Path | None, typer.Option(help="A table with the target. Shifts the predictions to be right on average there.")
    ] = None,
) -> None:
    """Predict the target of each row of a table. It needs only the model's file.

    Example:

      p2pnode predict model.safetensors new.csv --keep id --out predictions.xlsx
    """
    from p2pnode.sitedata.tables import predictions
    from p2pnode.sitedata.tables.model import TableModel

    refuse_onnx(model)
    loaded = TableModel.load(model)
    if calibrate is not None:
        loaded, note = predictions.calibrated(loaded, calibrate, decimal, encoding)
        print_status("[yellow]note[/]", note)
    rounded = not as_json or out is not None
    found = predictions.predict(loaded, table, names(keep) if keep else (), decimal, encoding, rounded=rounded)
    if out is not None:
        if out.exists() and any(out.samefile(one) for one in (table, model, calibrate) if one is not None):
            raise ConfigError(
                f"--out {out}: that is an input", remedy="choose another file", code="file.output-is-input"
            )
        found.save(out)
        if warning := wrong_suffix(out, "CSV", ".csv", ".txt", ".tsv", ".xlsx", ".parquet"):
            print_status("[yellow]warning[/]", f"--out {warning}, or end its name with .xlsx or .parquet")
        rows = len(found.table)
        print_result({"predictions": str(out), "rows": rows}, lambda _: f"{out}: {rows:,} rows", as_json=as_json)
    elif as_json:
        print(dump_json(found.table.to_pylist(), indent=2))
    else:
        found.write_csv(sys.stdout)
    if found.empty_cells is not None:
        print_status("[bold]table[/]", f"{table}: {counted(len(found.table), 'row')}; {found.empty_cells}")
    for note in found.notes:
        print_status("[yellow]note[/]", note)


@commands.command()
def coefficients(
    model: Annotated[Path, typer.Argument(help="A linear model that was trained on tables, from `export`.")],
    as_json: AsJson = False,
) -> None:
    """Print a linear model's coefficients in the columns' own units, with odds, hazard or rate ratios.

    Example:

      p2pnode coefficients model.safetensors
    """
    from p2pnode.sitedata.tables.model import TableModel

    refuse_onnx(model)
    found = [asdict(one) for one in TableModel.load(model).coefficients()]
    if not found:
        raise ConfigError(
            f"{model}: an MLP has no coefficients", remedy="train with --model linear", code="model.no-coefficients"
        )
    print_result({"coefficients": found}, lambda _: coefficient_table(found), as_json=as_json)
