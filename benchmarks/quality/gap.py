"""The share of the gap from one site alone to pooled training that five real nodes close, on eight workloads."""

import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import product
from pathlib import Path
from statistics import fmean
from typing import Annotated

import torch
import typer

from benchmarks.app import AsJson, app, report, tracked
from benchmarks.quality import training
from benchmarks.quality.data import LAYOUT
from benchmarks.quality.network import UNWEIGHTED, together, warm_starts
from benchmarks.quality.results import Result, Results, Run
from benchmarks.quality.workloads import WORKLOADS
from p2pnode.cli.options import names, one_of
from p2pnode.testbed.experiments.provenance import rule_for

SEEDS = (2, 3, 4)

CENTRAL = {"alone": training.alone, "pooled": training.pooled}

NETWORKS = {
    "averaging": f"--rule mean --outer-lr 1 --outer-momentum 0 {UNWEIGHTED}",
    "unweighted": UNWEIGHTED,
    "default": "",
}
"""Each of these columns is a testnet with these options."""

COLUMNS = (*CENTRAL, *NETWORKS)


@dataclass(frozen=True, slots=True)
class Row:
    """A workload's means over the seeds. A figure is None if one of the runs that it needs is missing.

    Args:
        alone, pooled, averaging, unweighted, default: The score is the test accuracy, or the test loss of `table`,
            `vae` and `gpt`.
        averaging_closes, unweighted_closes, default_closes: Each is the mean of the seeds' shares of the gap, in
            percent.
        same_bits: With every seed, the certified models with and without gradient weighting have the same tensors.
    """

    workload: str
    alone: float | None
    pooled: float | None
    averaging: float | None
    unweighted: float | None
    default: float | None
    averaging_closes: float | None
    unweighted_closes: float | None
    default_closes: float | None
    same_bits: bool | None


@app.command()
def quality(
    data_dir: Annotated[Path, typer.Option(help=f"Folder that holds {LAYOUT}.")],
    workloads: Annotated[
        str, typer.Option(help="A list of workloads. FILE.py:NAME is your own function, like those of workloads.py.")
    ] = ",".join(WORKLOADS),
    seed: Annotated[
        list[int] | None, typer.Option(min=0, help="Of the split, the model and the batches. Default: 2, 3 and 4.")
    ] = None,
    columns: Annotated[str, typer.Option(help="A list of the columns to measure.")] = ",".join(COLUMNS),
    results: Annotated[
        Path | None, typer.Option(help="Append each finished run to this file, and skip the runs that it has.")
    ] = None,
    as_json: AsJson = False,
) -> None:
    """How much of the gap from one site alone to pooled training five real nodes close, with f = 1 and no attacker.

    averaging is the plain mean of the sites' models, and unweighted is the default without gradient weighting.
    The table also shows other columns if --results has them. Use a new file after the code has changed.
    """
    chosen = [name if ":" in name else one_of("workloads", name, WORKLOADS) for name in names(workloads)]
    wanted, seeds = [one_of("columns", name, COLUMNS) for name in names(columns)], seed or SEEDS
    known = Results(results)
    torch.set_num_threads(1)  # as at the nodes; another number of threads would round differently

    def rows() -> Iterator[Row]:
        for name in chosen:
            runs = [run_of(name, *each) for each in product(seeds, wanted)]
            for run in tracked([run for run in runs if known.get(run) is None]):
                known.add(run, measure(run, data_dir))
            yield summary(name, seeds, known)

    with warm_starts():
        title = f"Test scores, and percent of the gap closed; means of the seeds {', '.join(map(str, seeds))}"
        report(rows(), as_json, title)


def run_of(workload: str, seed: int, column: str) -> Run:
    rule = None if column in CENTRAL else rule_for("consensus", "mean" if column == "averaging" else None)
    return Run(workload, seed, column, rule)


def measure(run: Run, data: Path) -> Result:
    began = time.monotonic()
    work, _ = training.prepare(run.workload, data, run.seed)
    if run.column in CENTRAL:
        result = Result(CENTRAL[run.column](work, run.seed))
    else:
        result = together(run.workload, data, run.seed, work.steps, NETWORKS[run.column])
    return replace(result, seconds=round(time.monotonic() - began, 1))


def summary(workload: str, seeds: Sequence[int], known: Results) -> Row:
    """Returns a workload's row, with each column of which all seeds have a result."""
    stored = {column: known.of_all(run_of(workload, seed, column) for seed in seeds) for column in COLUMNS}
    complete = {column: found for column, found in stored.items() if found}
    scores = {column: [result.score for result in found] for column, found in complete.items()}

    def mean(column: str) -> float | None:
        return fmean(scores[column]) if column in scores else None

    def closes(column: str) -> float | None:
        if not scores.keys() >= {column, *CENTRAL}:
            return None
        return 100 * fmean(map(training.share_closed, scores[column], scores["alone"], scores["pooled"]))

    same_bits = None
    if complete.keys() >= {"unweighted", "default"}:
        same_bits = all(a.digest == b.digest for a, b in zip(complete["unweighted"], complete["default"], strict=True))
    figures = {column: mean(column) for column in COLUMNS} | {f"{column}_closes": closes(column) for column in NETWORKS}
    return Row(workload, **figures, same_bits=same_bits)
