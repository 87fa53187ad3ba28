"""Makes the README's table from the stored runs of `long_ordinary`."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from statistics import fmean
from typing import NamedTuple

from benchmarks.headline.byzfl_grid import BYZFL, ByzflGrid
from benchmarks.quality.attacked import BALANCED, CALM, REAL, Grid, SeedRuns
from benchmarks.quality.network import LOCAL_STEPS
from benchmarks.quality.results import MEASURED, Result, Results, incomplete
from p2pnode.testbed.attacks.registry import WORST

STORED = MEASURED / "ordinary-sites.jsonl"

WORKLOAD, ROUNDS = "long_ordinary", 300

SEEDS = 21, 22, 23
"""These seeds have chosen none of our settings. They do choose among the searched networks of ByzFL."""

CONSENSUS, TRIMMED = (Grid(WORKLOAD, recipe, 1, ROUNDS) for recipe in ("consensus", "trimmed"))

SERVER = ByzflGrid(WORKLOAD, rounds=ROUNDS * LOCAL_STEPS)

UNDEFENDED = "undefended huge"
"""Plain averaging needs no search."""

_WORST = f"default {WORST}"

PLAIN, MARK, ALONE = "plain averaging", "two-site mark", "one site alone"


class Network(NamedTuple):
    """A row of the table, with the grid and the column that have its runs."""

    name: str
    grid: Grid
    column: str = "default"

    @property
    def on_real_nodes(self) -> str:
        """The name of the run in which real nodes repeat this network under attack."""
        return f"{REAL} {self.column}"


OURS = (
    Network("consensus, balanced", CONSENSUS, BALANCED),
    Network("consensus, unbalanced", CONSENSUS),
    Network("trimmed", TRIMMED),
)


@dataclass(frozen=True, slots=True)
class Row:
    """Each figure is a test accuracy in percent or a test loss, and a mean of the seeds unless it has one for each.

    The figures of a run that has diverged are NaN.

    Args:
        attacked, seeds: Each seed has its own worst attack, which `attacks` names.
        on_real_nodes: These meet the worst of the attacks found that needs no honest site's rows.
        in_one_process: The same attacks leave this much without the protocol.
        reached: On real nodes, the attack took part in at least this percentage of a run's aggregations.
    """

    network: str
    all_honest: float | None
    attacked: float
    attacked_loss: float | None
    seeds: list[float]
    attacks: list[str] | None = None
    on_real_nodes: float | None = None
    in_one_process: float | None = None
    reached: float | None = None


def rows(known: Results) -> Iterator[Row]:
    """Raises a `ConfigError` if a run is missing."""
    for network in OURS:
        real = _results(known, network.grid, network.on_real_nodes)
        names = [f"{network.column} {one.attack}" for one in real]
        simulated = [known.require(run) for run in map(network.grid.run, names, SEEDS)]
        row, reached = _row(known, network), 100 * min(one.reached or 0.0 for one in real)
        yield replace(row, on_real_nodes=_percent(real), in_one_process=_percent(simulated), reached=reached)
    if not (servers := searched_servers(known)):
        raise incomplete("ByzFL under its worst attack")
    best = max(servers, key=lambda grid: sum(one.score for one in _results(known, grid, _WORST) if one.score > 0))
    yield _row(known, Network(f"{BYZFL}: {best.name}", best))
    yield _row(known, Network(PLAIN, CONSENSUS, "undefended"), UNDEFENDED)
    marks = [100 * SeedRuns(CONSENSUS, None, seed, known).mark() for seed in SEEDS]
    yield Row(MARK, None, fmean(marks), None, marks)
    alone = _results(known, CONSENSUS, "alone")
    yield Row(ALONE, _percent(alone), _percent(alone), _loss(alone), [100 * one.score for one in alone])


def searched_servers(known: Results) -> list[ByzflGrid]:
    """Returns the networks of ByzFL whose searches are stored."""
    first = SERVER.run(_WORST, SEEDS[0])
    return [SERVER.named(run.rule) for run in known if run.rule and run == first._replace(rule=run.rule)]


def _row(known: Results, network: Network, run: str | None = None) -> Row:
    calm = _results(known, network.grid, f"{network.column} {CALM}")
    attacked = _results(known, network.grid, run or f"{network.column} {WORST}")
    attacks = [one.attack or str(run).partition(" ")[2] for one in attacked]
    seeds = [100 * one.score for one in attacked]
    return Row(network.name, _percent(calm), _percent(attacked), _loss(attacked), seeds, attacks)


def _results(known: Results, grid: Grid, name: str) -> list[Result]:
    return [known.require(grid.run(name, seed)) for seed in SEEDS]


def _percent(results: Sequence[Result]) -> float:
    return 100 * fmean(one.score for one in results)


def _loss(results: Sequence[Result]) -> float:
    return fmean(one.loss or 0.0 for one in results)
