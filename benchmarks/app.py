"""The command line of all measurements, and the parts that they share: options, progress, tables, processes."""

import asyncio
import json
import os
import subprocess
import sys
import time
from asyncio import StreamReader, StreamWriter
from asyncio.subprocess import PIPE
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import asdict, fields
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer
from rich.console import Console
from rich.markup import escape
from rich.progress import Progress
from rich.table import Table

from p2pnode.errors import ConfigError, P2PNodeError

if TYPE_CHECKING:
    from _typeshed import DataclassInstance


Quick = Annotated[bool, typer.Option("--quick", help="Measure in seconds: small sizes, few repeats.")]
AsJson = Annotated[bool, typer.Option("--json", help="Print one JSON object per line.")]
DataDir = Annotated[
    Path | None, typer.Option(help="Folder with MNIST, to train its convolutional network. Default: the digits task.")
]
Steps = Annotated[int | None, typer.Option(min=2, help="Steps of each run.")]
Repeats = Annotated[int | None, typer.Option(min=1, help="Runs of each network.")]

READY = b"ready\n"
"""Printed by a process that has loaded its libraries."""

_LINE_EVERY_S = 10.0
"""Seconds between lines of progress where the output is no terminal."""

_WIDTH = 200
"""Columns at most of the tables where the output is no terminal."""


class BenchFailed(P2PNodeError):
    """A measured process failed before it finished."""


app = typer.Typer(add_completion=False, no_args_is_help=True, context_settings={"help_option_names": ["-h", "--help"]})


@app.callback()
def main() -> None:
    """Measure p2pnode on this machine.

    scripts/bench headline                     the README's table: both recipes and ByzFL under their worst attacks

    scripts/bench busy                         the share of its time in which a site's GPU trains, compared with torch

    scripts/bench cifar                        five real nodes on CIFAR-10, with and without the worst steady attack

    scripts/bench byzfl-attacks                the attacks of ByzFL, by its own code, against the rule of consensus

    scripts/bench papers --data-dir data       one small experiment for each paper, and whether it shows the claim

    scripts/bench rules                        every rule at three sizes

    scripts/bench rules --quick                the same in seconds, smaller

    scripts/bench rules --size 10,2,1000000    10 vectors of 1,000,000 coordinates, 2 of them Byzantine

    scripts/bench passes                       a site's passes over the model in a round, with 1 and 2 threads

    scripts/bench link                         vectors over a link, compared with a bare socket

    scripts/bench relay                        a relay's throughput beside socat's, and its memory

    scripts/bench relayed-rounds               rounds through a relay, compared with direct links

    scripts/bench round --data-dir data/mnist  steps per second, compared with plain averaging

    scripts/bench trace --out step.json        one step of all nodes, to open in https://ui.perfetto.dev

    scripts/bench devices                      waits and memory on an imitated GPU, compared with a plain loop

    scripts/bench overlap-accuracy             accuracy with steps that run ahead, compared with none

    scripts/bench quality --data-dir data      how close five real nodes come to pooled training, on eight workloads

    scripts/bench quality-under-attack --data-dir data  what they keep under each seed's worst attack

    scripts/bench worst-cases                  its stored results after 600 rounds, with their losses

    scripts/bench unusual-sites --data-dir data  what the rule's memory costs an honest site that is unlike the others

    scripts/bench weighting-cost               bytes, CPU time and memory that gradient weighting adds to a round

    scripts/bench optimizers                   each optimizer of torch in both recipes, compared with a plain loop

    scripts/bench balance --data-dir data/fashion-mnist  accuracy with skewed labels, under attacks

    scripts/bench hospitals-left-out --data-dir data/heart  the AUC at a hospital left out, beside scikit-learn's

    scripts/bench estimates --data-dir data/heart  coefficients and their errors, beside statsmodels, lifelines and R

    scripts/bench false-findings               how often one lying site makes a finding in simulated studies
    scripts/bench worst-table                  how far one member's searched lies move a regression's model

    scripts/bench private-tables --data-dir data/heart  four hospitals with --privacy, compared with none
    scripts/bench shared-noise --data-dir data/fashion-mnist  private sites under attack, beside Opacus

    scripts/bench silence                      networks with f silent nodes, compared with none

    scripts/bench fairness                     simulated attackers that withhold messages, to leave honest sites out
    scripts/bench delays                       simulated rounds of consensus under each attack, compared with calm ones

    scripts/bench flood                        honest nodes while a member floods one of them

    scripts/bench scale                        bytes, messages, signatures and memory of a node, as n and d grow

    scripts/bench interfaces                   CPU time of each interface, beside the same job without p2pnode

    scripts/bench large-model --millions 100   CPU time and memory that a node adds to a loop, beside the forecast

    scripts/bench flower                       a site's round, compared with Flower's client and server

    scripts/bench byzfl --data-dir data/mnist  experiments with a server, compared with ByzFL's

    scripts/bench circles --data-dir data/mnist  1,000 simulated nodes in circles, compared with plain averaging

    scripts/bench observe                      the cost of the vector statistics on the status page

    scripts/bench crypto                       signatures of a node per step

    scripts/bench secure-aggregation           a member's time for masks; with --flower, beside Flower's SecAgg+

    scripts/bench privacy-audit                a lower bound on ε of shared noise, compared with the claimed ε

    scripts/bench marks-in-sums                how often masked sums show which site has a word

    scripts/bench taggants                     audits of models that were trained on signed data

    scripts/bench poisons                      accuracy with 0 to 3 % of poisons, undefended and defended

    scripts/bench goodhart                     how often `p2pnode.goodhart` is right

    scripts/bench limits                       whether any rule beats what is proven to be impossible

    scripts/bench link --json > link.jsonl     one JSON object per line
    """


def run() -> None:
    """Run the command line. Exit code 2 means a wrong setting, 1 any other known failure."""
    try:
        app()
    except P2PNodeError as error:
        refused = isinstance(error, ConfigError)
        Console(stderr=True).print(f"[bold red]{'refused' if refused else 'failed'}[/]", escape(str(error)))
        sys.exit(2 if refused else 1)


def run_length(gradient_steps: int, slices: int) -> int:
    """All steps of a run: with several slices, the last pass over them takes no gradient."""
    return gradient_steps + (slices if slices > 1 else 0)


def report[Row: DataclassInstance](rows: Iterable[Row], as_json: bool, title: str, *columns: str) -> None:
    """Print each row as JSON as soon as it is measured, or tables of all rows at the end.

    Args:
        columns: names of the fields in each table, separated by spaces; without any, one table shows all fields.
    """
    measured = []
    for row in rows:
        measured.append(row)
        if as_json:
            sys.stdout.write(json.dumps(asdict(row)) + "\n")
            sys.stdout.flush()
    if not as_json:
        console = Console(width=None if sys.stdout.isatty() else _WIDTH)
        for names in columns or (" ".join(field.name for field in fields(measured[0])),):
            console.print(_table(title, measured, names.split()))


def _table(title: str, rows: Sequence[object], names: Sequence[str]) -> Table:
    """A table without the fields that are empty in all rows."""
    table = Table(title=title, title_justify="left")
    cells = {name: [_cell(getattr(row, name)) for row in rows] for name in names}
    cells = {name: column for name, column in cells.items() if any(column)}
    for name in cells:
        is_text = isinstance(getattr(rows[0], name), str)
        table.add_column(name.replace("_", " "), justify="left" if is_text else "right", overflow="fold")
    for row in zip(*cells.values(), strict=True):
        table.add_row(*row)
    return table


def _cell(value: object) -> str:
    match value:
        case None:
            return ""
        case bool():
            return "yes" if value else "no"
        case int():
            return f"{value:,}"
        case float():
            return f"{value:,.0f}" if 100 <= abs(value) < 1e12 else f"{value:.3g}"
        case dict():
            return "\n".join(f"{key} {_cell(part)}" for key, part in value.items())
        case _:
            return escape(str(value))


def tracked[Item](items: Sequence[Item], describe: Callable[[Item], str] = str) -> Iterator[Item]:
    """Yield the items, and show the progress on stderr: a bar in a terminal, else a line from time to time."""
    console, printed = Console(stderr=True), time.monotonic()
    with Progress(console=console, transient=True, disable=not console.is_terminal) as progress:
        bar = progress.add_task("", total=len(items))
        for number, item in enumerate(items):
            progress.update(bar, description=describe(item))
            if not console.is_terminal and time.monotonic() - printed >= _LINE_EVERY_S:
                printed = time.monotonic()
                console.print(f"{number} of {len(items)} done, now {describe(item)}", highlight=False, soft_wrap=True)
            yield item
            progress.advance(bar)


def run_p2pnode(*words: object, may_fail: bool = False) -> str:
    """Runs a command of p2pnode, and returns its output. If it fails, `BenchFailed` has the end of its errors.

    With `may_fail`, it fails only without any output. An undefended run may diverge, and still has a summary.
    """
    command = ["p2pnode", *map(str, words)]
    done = subprocess.run([sys.executable, "-m", *command], capture_output=True, text=True, check=False)
    if done.returncode and not (may_fail and done.stdout):
        raise BenchFailed(f"{' '.join(command)}: {done.stderr[-800:]}")
    return done.stdout


def processor_seconds(pid: int | None) -> float:
    """Returns the CPU time of a running process. It needs Linux, and raises `OSError` otherwise."""
    user, system = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[11:13]
    return (int(user) + int(system)) / os.sysconf("SC_CLK_TCK")


@asynccontextmanager
async def running(module: str, *arguments: object) -> AsyncIterator[tuple[StreamReader, StreamWriter]]:
    """Run `python -m MODULE`, and kill it at the end; yields its standard output and input."""
    command = (sys.executable, "-m", module, *map(str, arguments))
    process = await asyncio.create_subprocess_exec(*command, stdin=PIPE, stdout=PIPE)
    assert process.stdout is not None
    assert process.stdin is not None
    try:
        yield process.stdout, process.stdin
    finally:
        with suppress(ProcessLookupError):
            process.kill()
        await process.wait()
