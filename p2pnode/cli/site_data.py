"""Commands for tables, `schema` and `predict`, and the terminal's answer to "was it worth joining?"."""

import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Any

import typer
from rich.console import Group
from rich.table import Table
from rich.text import Text

from p2pnode.cli.console import print_result, print_status
from p2pnode.cli.data_options import Data, Decimal, Layout, check_tables, inferred_schema
from p2pnode.cli.genesis_options import flatten_options
from p2pnode.cli.options import AsJson, names
from p2pnode.errors import ConfigError
from p2pnode.json_text import dump_json
from p2pnode.sitedata.schema_file import schema_text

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
    check_tables(found, Data(table=tables, decimal=layout.decimal))  # afterwards: the remedy may be an edit of it


@commands.command()
def predict(
    model: Annotated[Path, typer.Argument(help="A model that was trained on tables, from `export`.")],
    table: Annotated[Path, typer.Argument(help="A CSV, TSV, xlsx or Parquet file with the model's columns.")],
    out: Annotated[
        Path | None, typer.Option(help="File to write, in any of these formats; default: print CSV.")
    ] = None,
    keep: Annotated[str | None, typer.Option(help="Columns to copy to the result, a list.")] = None,
    decimal: Decimal = None,
    as_json: AsJson = False,
) -> None:
    """Predict the target of each row of a table. It needs only the model's file.

    Example:

      p2pnode predict model.safetensors new.csv --keep id --out predictions.xlsx
    """
    from p2pnode.sitedata.tables import predictions
    from p2pnode.sitedata.tables.model import TableModel

    found = predictions.predict(TableModel.load(model), table, names(keep) if keep else (), decimal)
    if out is not None:
        if out.exists() and (out.samefile(table) or out.samefile(model)):
            raise ConfigError(f"--out {out}: that is an input. Remedy: choose another file")
        found.save(out)
        rows = len(found.table)
        print_result({"predictions": str(out), "rows": rows}, lambda _: f"{out}: {rows:,} rows", as_json=as_json)
    elif as_json:
        print(dump_json(found.table.to_pylist(), indent=2))
    else:
        found.write_csv(sys.stdout)
    for note in found.notes:
        print_status("[yellow]note[/]", note)


_ANSWERS = {"helped": ("yes", "green"), "hurt": ("no, it hurt", "red"), "unclear": ("not measurably", "yellow")}


def joining(worth: Mapping[str, Any]) -> Group:
    """The entry `joining` of a testnet's summary."""
    measure = worth["measure"]
    form, change = (".1%", "+.0%") if measure == "accuracy" else (".4g", "+.2g")

    def shown(*values: float | None) -> list[str]:
        return ["–" if value is None else format(value, form) for value in values]

    table = Table(box=None, pad_edge=False, collapse_padding=True)
    table.add_column("site", overflow="fold")
    for heading in ("tests", "alone", "joined", "pooled", "change (95%)"):
        table.add_column(heading, justify="right", no_wrap=True)
    table.add_column("helped?", no_wrap=True)
    for site in worth["sites"]:
        one = site["comparison"]["overall"]
        table.add_row(
            Text(site["table"] or site["name"]),
            f"{one['samples']:,}",
            *shown(one["alone"], one["joined"], site["pooled"]),
            " to ".join(format(end, change) for end in one["interval"] or ()),
            Text(*_ANSWERS[site["comparison"]["verdict"]]),
        )
    lines = []
    if everyone := worth["all"]:
        alone = [site["alone_on_all"] for site in worth["sites"]]
        joined, pooled, least, most = shown(everyone["joined"], everyone["pooled"], min(alone), max(alone))
        lines.append(
            f"On all {everyone['samples']:,} test rows: joined {joined}, pooled {pooled}, alone {least} to {most}."
        )
    title = Text(f"\nWas it worth joining? {measure.capitalize()} on each site's own test data:", "bold")
    return Group(title, table, *map(Text, [*lines, ""]))
