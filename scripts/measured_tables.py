"""Makes the tables of accuracy in the README and the manual from the runs in benchmarks/measured/.

A page marks the place of a table by a comment with its name. `scripts/docs reference` writes the table below that.
"""

import math
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import cache, partial
from pathlib import Path
from statistics import fmean
from typing import NamedTuple

from benchmarks.attacks import worst_cases
from benchmarks.headline import byzfl_attacks, cifar
from benchmarks.headline import table as headline
from benchmarks.headline.byzfl_grid import BYZFL
from benchmarks.headline.workload import ABSENT
from benchmarks.quality.attacked import BALANCED, CALM, MASKED, Grid, SeedRuns
from benchmarks.quality.long_workloads import LONG_WORKLOADS
from benchmarks.quality.network import LOCAL_STEPS
from benchmarks.quality.results import MEASURED, Results
from benchmarks.quality.training import share_closed
from p2pnode.aggregation.registry import ROTATED
from p2pnode.testbed.attacks.registry import WORST

ROOT = Path(__file__).resolve().parents[1]

_SHORT_RUNS = MEASURED / "under-attack.jsonl"

SEARCHED = headline.STORED

_ACCURACIES, _LOSSES = ("mlp", "text", "lora", "sgd", "cnn"), ("table", "vae", "gpt")

_LONG_ROUNDS = 600

_PLACE = re.compile(r"(<!-- measured: ([\w ]+) -->\n\n)(?:\|.*\n)+")


def _markdown(head: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    rule = ["---", *["---:"] * (len(head) - 1)]
    return "".join(f"| {' | '.join(row)} |\n" for row in (head, rule, *rows))


class _Column(NamedTuple):
    """A run as `scripts/bench quality-under-attack` names it. A network alone stands for its worst attack.

    Args:
        rule: it replaces the recipe's default.
        rounds: by default, the shortest runs that are stored with all seeds, which have the workload's own steps.
    """

    run: str
    recipe: str = "consensus"
    f: int = 1
    rule: str | None = None
    rounds: int | None = None


@cache
def _stored(file: Path, rule: str | None) -> tuple[Results, dict[Grid, list[str]]]:
    known = Results(file, read_only=True)
    return known, worst_cases.stored_grids(known, rule)


def _row(file: Path, workload: str, column: _Column) -> worst_cases.Row:
    known, grids = _stored(file, column.rule)
    for grid in sorted(grids, key=lambda one: one.rounds):
        wanted = workload, column.recipe, column.f, column.rounds or grid.rounds, LOCAL_STEPS
        if (grid.workload, grid.recipe, grid.f, grid.rounds, grid.local_steps) == wanted:
            worst = {row.run.split()[0]: row for row in worst_cases.rows_of(known, grid, grids[grid])}
            if row := worst.get(column.run) or worst_cases.row_of(known, grid, column.run):
                return row
    raise LookupError(f"{file} lacks {column} of {workload} with its rule. Measure it again.")


def _cell(workload: str, column: _Column) -> str:
    score = _row(_SHORT_RUNS, workload, column).score
    return f"{100 * score:.0f} %" if workload in _ACCURACIES else f"{score:#.3g}".rstrip(".")


def _workloads(columns: Mapping[str, _Column]) -> str:
    rows = (
        [f"`{workload}`" + ", loss" * (workload in _LOSSES), *(_cell(workload, run) for run in columns.values())]
        for workload in (*_ACCURACIES, *_LOSSES)
    )
    return _markdown(["workload", *columns], rows)


def _with_loss(percent: float, loss: float | None) -> str:
    if loss is None or not math.isfinite(loss):
        return "ruined"
    return f"{percent:.0f} % ({loss:{'.2f' if loss < 10 else '.0f' if loss < 1e4 else '.0e'}})"


def _long_runs(networks: Mapping[str, _Column]) -> str:
    def cell(workload: str, column: _Column) -> str:
        row = _row(worst_cases.LONG_RUNS, workload, column._replace(rounds=column.rounds or _LONG_ROUNDS))
        return _with_loss(100 * row.score, row.loss)

    rows = ([name, *(cell(workload, column) for workload in LONG_WORKLOADS)] for name, column in networks.items())
    return _markdown(["accuracy (loss)", *(f"`{workload}`" for workload in LONG_WORKLOADS)], rows)


def _headline() -> str:
    def percent(value: float | None) -> str:
        return "–" if value is None else f"{value:.0f} %" if math.isfinite(value) else "ruined"

    def cells(row: headline.Row) -> list[str]:
        name = re.sub(r"^(consensus|trimmed)", r"`\1`", row.network)
        name = "ByzFL, with a trusted server" if name.startswith(BYZFL) else name
        attacked = percent(row.attacked) if row.attacked_loss is None else _with_loss(row.attacked, row.attacked_loss)
        return [name, percent(row.all_honest), attacked, percent(row.on_real_nodes)]

    head = "accuracy (loss)", "all honest", "worst attack", "on real nodes"
    return _markdown(head, map(cells, headline.rows(Results(SEARCHED, read_only=True))))


def _attacks_of_byzfl() -> str:
    def cells(row: byzfl_attacks.Row) -> list[str]:
        name = "the attacker is absent" if row.attack == byzfl_attacks.ABSENT else f"`{row.attack}`"
        return [name, _with_loss(row.aggregator, row.aggregator_loss), _with_loss(row.plain_mean, row.plain_mean_loss)]

    rows = byzfl_attacks.rows(Results(byzfl_attacks.STORED, read_only=True))
    return _markdown(["accuracy (loss)", "`Aggregator`", "plain mean"], map(cells, rows))


def _lenet() -> str:
    rows = [row for row in cifar.rows(Results(cifar.STORED, read_only=True)) if row.model == cifar.SMALL]
    head = "", *("the attacker is absent" if row.attack == ABSENT else f"`{row.attack}`" for row in rows)
    return _markdown(head, [["accuracy (loss)", *(_with_loss(row.accuracy, row.loss) for row in rows)]])


def _searched() -> str:
    """Has a row for each network whose searches are stored. A share is the mean of the seeds' shares."""
    known = Results(SEARCHED, read_only=True)

    def cells(grid: Grid, network: str) -> list[str]:
        name = f"{network} {WORST}"
        seeds = [SeedRuns(grid, None, run.seed, known) for run in known if run == grid.run(name, run.seed)]

        def scores(name: str) -> list[float]:
            return [one.result(name).score for one in seeds]

        def with_share(worst: Sequence[float]) -> str:
            return f"{100 * fmean(worst):.1f} % ({100 * fmean(map(share_closed, worst, alone, marks)):.0f})"

        is_trimmed = grid.recipe == "trimmed"
        variants = {"two attackers of seven": grid.f == 2, "balanced": network == BALANCED, "`trimmed`": is_trimmed}
        alone, marks = scores("alone"), [one.mark() for one in seeds]
        return [
            ", ".join([f"`{grid.workload}`", *(words for words, applies in variants.items() if applies)]),
            *(f"{100 * fmean(each):.1f} %" for each in (alone, marks, scores(f"{network} {CALM}"))),
            with_share(scores(name)),
        ]

    head = "accuracy (share)", "one site alone", "two-site mark", "all honest", "attacked"
    grids = worst_cases.stored_grids(known).items()
    rows = (cells(grid, one) for grid, names in grids for one in ("default", BALANCED) if f"{one} {WORST}" in names)
    return _markdown(head, rows)


TABLES: dict[str, Callable[[], str]] = {
    "headline": _headline,
    "LeNet": _lenet,
    "searched": _searched,
    "attacks of ByzFL": _attacks_of_byzfl,
    "long runs": partial(
        _long_runs,
        {
            "one site alone": _Column("alone"),
            "`consensus` with secure aggregation": _Column("default", MASKED),
            "`trimmed` with `rotated-trimmed-mean`, as under slices": _Column("default", "trimmed", rule=ROTATED),
            "undefended": _Column("undefended", MASKED),
        },
    ),
    "no attacker": partial(
        _workloads,
        {
            "pooled": _Column("pooled calm"),
            "`consensus`": _Column("default calm"),
            "`trimmed`": _Column("default calm", "trimmed"),
            "plain averaging": _Column("dsgd calm", "trimmed"),
        },
    ),
}


def with_tables(page: Path) -> str:
    """Returns the text of a page, with each marked table made anew."""
    return _PLACE.sub(lambda place: place[1] + TABLES[place[2]](), page.read_text(encoding="utf-8"))


PAGES = {page: partial(with_tables, page) for page in (ROOT / "README.md", ROOT / "docs" / "benchmarks.md")}
