"""Prints the worst cases among the runs that `quality-under-attack` has stored. It trains nothing."""

import re
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import fmean
from typing import Annotated

import typer

from benchmarks.app import AsJson, app, report
from benchmarks.quality.attacked import ABSENT, CALM, REAL, Grid, in_percent
from benchmarks.quality.gap import CENTRAL
from benchmarks.quality.results import MEASURED, Result, Results
from benchmarks.quality.training import share_closed
from p2pnode.errors import ConfigError
from p2pnode.testbed.attacks.aiming.worst import harm_of

LONG_RUNS = MEASURED / "long-runs.jsonl"

SEEDS = 5, 6, 7
"""These seeds are those of the stored runs."""

_COLUMN = re.compile(r"(?:(\w+), )?(\d) of \d: (.+)")


@dataclass(frozen=True, slots=True)
class Row:
    """The means over the seeds. They are NaN if the training of any seed has diverged.

    Args:
        run: The network, as a column of `quality-under-attack`, and its attack. `worst` is each seed's own.
        score, worst_seed: These are test accuracies, or test losses if the workload has no accuracy.
        gap_closed: The percentage of the gap from one honest site alone to the honest sites' pooled data.
    """

    workload: str
    recipe: str
    attackers: int
    rounds: int
    local_steps: int
    rule: str | None
    score: float
    worst_seed: float
    loss: float | None
    gap_closed: float | None
    search: str | None
    run: str


@app.command()
def worst_cases(
    results: Annotated[Path, typer.Option(help="A file of `quality-under-attack --results`.")] = LONG_RUNS,
    seed: Annotated[list[int] | None, typer.Option(min=0, help="Default: 5, 6 and 7.")] = None,
    rule: Annotated[str | None, typer.Option(help="Show this rule in place of today's default.")] = None,
    worst: Annotated[int, typer.Option(min=1, help="Show so many attacks on each network.")] = 1,
    as_json: AsJson = False,
) -> None:
    """The worst attacks in stored runs, beside one site alone, the attacker's absence and no defence."""
    known, seeds = Results(results, read_only=True), seed or SEEDS
    grids = stored_grids(known, rule)
    found = [row for grid, names in grids.items() for row in rows_of(known, grid, names, seeds, worst)]
    if not found:
        raise ConfigError(
            f"{results}: no attacked run has all of the seeds {', '.join(map(str, seeds))} under this rule",
            remedy="give the --seed and the --rule of its runs, or measure again with quality-under-attack",
        )
    report(found, as_json, f"Means of the seeds {', '.join(map(str, seeds))}")


def stored_grids(known: Results, rule: str | None = None) -> dict[Grid, list[str]]:
    """Returns the names of the stored runs of each grid's networks. Those of other rules are left out."""
    grids = defaultdict[Grid, set[str]](set)
    for run in known:
        if run.steps and run.local_steps and (parts := _COLUMN.fullmatch(run.column)):
            recipe, f, name = parts.groups("consensus")
            grid = Grid(run.workload, recipe, int(f), run.steps // run.local_steps, run.local_steps, rule)
            if grid.run(name, run.seed) == run:
                grids[grid].add(name)
    return {grid: sorted(names) for grid, names in grids.items()}


def _ranked(known: Results, grid: Grid, names: Sequence[str], seeds: Sequence[int]) -> list[Row]:
    """Returns a row for each of these runs that has all seeds, with the worst first."""
    rows = filter(None, (row_of(known, grid, name, seeds) for name in names))
    return sorted(rows, key=_harm, reverse=True)


def row_of(known: Results, grid: Grid, name: str, seeds: Sequence[int] = SEEDS) -> Row | None:
    """Returns None if a seed is missing."""
    found, alone, pooled = (known.of_all(grid.run(each, seed) for seed in seeds) for each in (name, *CENTRAL))
    if found is None:
        return None
    run, losses = grid.run(name, seeds[0]), [one.loss for one in found if one.loss is not None]
    return Row(
        *(grid.workload, grid.recipe, grid.f, grid.rounds, grid.local_steps, run.rule),
        score=fmean(one.score for one in found),
        worst_seed=max(found, key=_harm).score,
        loss=fmean(losses) if len(losses) == len(found) else None,
        gap_closed=_percent_closed(found, alone, pooled) if alone and pooled else None,
        search=found[0].search,
        run=name,
    )


def _percent_closed(*results_alone_and_pooled: Sequence[Result]) -> float:
    return in_percent(fmean(map(share_closed, *([one.score for one in each] for each in results_alone_and_pooled))))


def rows_of(
    known: Results, grid: Grid, names: Sequence[str], seeds: Sequence[int] = SEEDS, worst: int = 1
) -> Iterator[Row]:
    """Yields the worst attacks on the default network, and then the runs to compare them with."""
    attacks = [name for name in names if name.startswith("default ") and name != f"default {CALM}"]
    if attacked := _ranked(known, grid, attacks, seeds):
        undefended = grid.undefended(row.run.partition(" ")[2] for row in attacked)
        beside = *(name for name in names if name.startswith(REAL)), ABSENT, *CENTRAL
        yield from attacked[:worst]
        yield from filter(None, (row_of(known, grid, name, seeds) for name in beside))
        yield from _ranked(known, grid, undefended, seeds)[:1]


def _harm(one: Row | Result) -> float:
    return harm_of(one.score, is_accuracy=one.score != one.loss)
