"""The command `estimates`."""

import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Annotated

import typer

from p2pnode.cli.console import answer, print_notes, print_result, print_status
from p2pnode.cli.failures import failure_of, warn_of
from p2pnode.cli.inspect.runs import RunNumber, chosen_run, refuse_choice
from p2pnode.cli.options import AsJson
from p2pnode.cli.rendering.estimates import appears_without, estimate_tables, fails_without
from p2pnode.cli.rendering.names import Names
from p2pnode.config.site.home import Home, NetworkFolder
from p2pnode.errors import ConfigError
from p2pnode.outputs.estimates import EstimatesJson
from p2pnode.storage.homes.default_run import default_run
from p2pnode.storage.homes.run_files import genesis_in
from p2pnode.system.files import exists

commands = typer.Typer()

_CSV_HEAD = (
    "term column outcome estimate standard_error lower upper ratio ratio_lower ratio_upper p_value holds gap "
    "fails_without appears_without safe_lower safe_upper safe_ratio_lower safe_ratio_upper moves_without"
)


@commands.command()
def estimates(
    home: Annotated[Path, typer.Argument(help="A site's home, or the output folder of a testnet.")],
    file: Annotated[Path | None, typer.Argument(help="With --csv, the file to write; default: print it.")] = None,
    run: RunNumber = None,
    as_json: AsJson = False,
    csv: Annotated[bool, typer.Option("--csv", help="Give the terms as CSV, with unrounded figures.")] = False,
) -> None:
    """Print a study's estimates, with standard errors, confidence intervals and p-values.

    They come from all rows of all sites. Each is adjusted for the other terms and for the site.
    A finding "holds" if every fit that lacks one site has it, too. One lying site cannot cause that.
    The "safe interval" spans the intervals of these fits. If one site lies, it still contains that of the others.

    Examples:

      p2pnode estimates runs/heart

      p2pnode estimates a --csv table2.csv
    """
    if csv and as_json:
        raise ConfigError("--csv: not with --json", remedy="leave one of them out", code="conflict.csv.json")
    if file is not None and not csv:
        raise ConfigError(f"{file}: a file is written only as CSV", remedy="add --csv", code="option.file-needs-csv")
    found, names = _read(home, run)
    if not csv:
        print_result(found, lambda _: estimate_tables(found, names, answer.width), as_json=as_json)
    elif file is None:
        from p2pnode.sitedata.tables.predictions import write_rows  # it loads Arrow

        write_rows([_CSV_HEAD.split(), *_csv_lines(found, names)], sys.stdout)
    else:
        from p2pnode.cli.inspect.study import save_csv

        save_csv(_CSV_HEAD.split(), _csv_lines(found, names), file)
        print_status("[bold]table[/]", f"{file} has the study's estimates")
    if not as_json:
        print_notes(*found["notes"])


def _read(folder: Path, run: int | None) -> tuple[EstimatesJson, Names]:
    from p2pnode.cli.inspect.testnet_folder import TestnetFolder, names_of_home
    from p2pnode.export.estimates import read_estimates

    if exists(NetworkFolder(folder).summary):
        refuse_choice(folder, run, None)
        testnet = TestnetFolder(folder)
        failed = warn_of(testnet.failure)
        return {**testnet.estimates(), **failed}, testnet.names(testnet.genesis)
    home = chosen_run(folder, run or default_run(Home(folder)), None)
    failed = warn_of(failure_of(home))
    return {**read_estimates(home), **failed}, names_of_home(folder, genesis_in(home.genesis))


def _csv_lines(found: EstimatesJson, names: Names) -> Iterator[list[object]]:
    """A figure that is missing is an empty cell."""
    for term in found["terms"]:
        yield [
            term["term"],
            term["column"],
            names.outcome(term["of"]),
            term["estimate"],
            term["standard_error"],
            *(term["interval"] or (None, None)),
            term["ratio"],
            *(term["ratio_interval"] or (None, None)),
            term["p_value"],
            term["holds"],
            term["gap"],
            " ".join(fails_without(term)),
            " ".join(appears_without(term)),
            *(term["safe_interval"] or (None, None)),
            *(term["safe_ratio_interval"] or (None, None)),
            " ".join(term["moves_without"]),
        ]
