"""Makes the tables of accuracy in the README and the manual from the runs in benchmarks/measured/.

A page marks the place of a table by a comment with its name. `scripts/docs reference` writes the table below that.
"""

import math
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import cache, partial
from pathlib import Path
from statistics import fmean

from benchmarks.headline import table as headline
from benchmarks.headline.networks import ALONE, BYZFL, UNDEFENDED
from benchmarks.quality.results import Results

ROOT = Path(__file__).resolve().parents[1]

_SEEDS = 5, 6, 7

_ACCURACIES, _LOSSES = ("mlp", "text", "lora", "sgd", "cnn"), ("table", "vae", "gpt")

_RUINED = 10
"""A loss of so many times that of one site alone is shown as ruined."""

_WORST = " worst"
"""A column whose run ends with this has the network's worst mean under any attack that it has met on all seeds."""

_PLACE = re.compile(r"(<!-- measured: ([\w ]+) -->\n\n)(?:\|.*\n)+")


def _markdown(head: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    rule = ["---", *["---:"] * (len(head) - 1)]
    return "".join(f"| {' | '.join(row)} |\n" for row in (head, rule, *rows))


@cache
def _means(workload: str) -> dict[str, float]:
    """Returns the mean score of each run that has all seeds."""
    known, means = _workload_runs(), {}
    for name in {run.column for run in known if run.workload == workload}:
        if found := known.of_seeds(workload, _SEEDS, name):
            means[name] = fmean(result.score for result in found)
    return means


@cache
def _workload_runs() -> Results:
    return Results(ROOT / "benchmarks" / "measured" / "under-attack.jsonl", read_only=True)


def _cell(workload: str, run: str) -> str:
    means = _means(workload)
    if run.endswith(_WORST):
        network = run.removesuffix(_WORST) + " "
        scores = [mean for name, mean in means.items() if name.startswith(network) and not name.endswith("calm")]
    else:
        scores = [means[run]]
    if any(map(math.isnan, scores)):
        return "ruined"
    if workload in _ACCURACIES:
        return f"{100 * min(scores):.0f} %"
    return "ruined" if max(scores) > _RUINED * means["1 of 5: alone"] else f"{max(scores):#.3g}".rstrip(".")


def _workloads(columns: Mapping[str, str]) -> str:
    """Each column has a heading, and the name of its run in `scripts/bench quality-under-attack`."""
    rows = (
        [f"`{workload}`" + ", loss" * (workload in _LOSSES), *(_cell(workload, run) for run in columns.values())]
        for workload in (*_ACCURACIES, *_LOSSES)
    )
    return _markdown(["workload", *columns], rows)


def _network(name: str) -> str:
    if name.startswith(BYZFL):
        return "ByzFL's most robust rule, with a trusted server"
    return {UNDEFENDED: "plain averaging, undefended", ALONE: "one site alone"}.get(name, f"`{name}`")


def _headline() -> str:
    def cells(row: headline.Row) -> list[str]:
        figures = row.all_honest, row.fifth_absent, row.fifth_attacks, row.worst_seed, row.on_real_nodes, row.longer_run
        return [_network(row.network), *("–" if one is None else f"{one:.0f} %" for one in figures)]

    attacked = "one attacks", "attacked: worst seed", "attacked: real nodes", "attacked: 2,000 steps"
    head = "test accuracy", "all honest", "one is absent", *attacked
    return _markdown(head, map(cells, headline.rows(Results(headline.STORED, read_only=True))))


TABLES: dict[str, Callable[[], str]] = {
    "headline": _headline,
    "no attacker": partial(
        _workloads,
        {
            "pooled": "1 of 5: pooled calm",
            "`consensus`": "1 of 5: default calm",
            "`trimmed`": "trimmed, 1 of 5: default calm",
            "plain averaging": "trimmed, 1 of 5: dsgd calm",
        },
    ),
    "one attacker": partial(
        _workloads,
        {
            "one site alone": "1 of 5: alone",
            "`consensus`": "1 of 5: default worst",
            "with secure aggregation": "masked, 1 of 5: default worst",
            "`trimmed`": "trimmed, 1 of 5: default worst",
            "undefended": "1 of 5: undefended worst",
        },
    ),
    "two attackers": partial(
        _workloads,
        {
            "one site alone": "2 of 7: alone",
            "`consensus`": "2 of 7: default worst",
            "the honest five pooled": "2 of 7: pooled",
        },
    ),
    "rules under climb": partial(
        _workloads, {"`remembering-huber-mean`": "1 of 5: former climb", "`sized-huber-mean`": "1 of 5: default climb"}
    ),
}


def with_tables(page: Path) -> str:
    """Returns the text of a page, with each marked table made anew."""
    return _PLACE.sub(lambda place: place[1] + TABLES[place[2]](), page.read_text(encoding="utf-8"))


PAGES = {
    page: partial(with_tables, page)
    for page in (ROOT / "README.md", ROOT / "docs" / "benchmarks.md", ROOT / "docs" / "specification" / "updates.md")
}
