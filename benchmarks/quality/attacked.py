"""The share of the gap to pooled training that a network still closes under the worst attack that we know."""

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import product
from pathlib import Path
from statistics import fmean
from typing import Annotated

import torch
import typer

from benchmarks.app import AsJson, app, report, tracked
from benchmarks.quality import training
from benchmarks.quality.data import LAYOUT
from benchmarks.quality.gap import CENTRAL, SEEDS
from benchmarks.quality.lockstep import attacked_score
from benchmarks.quality.results import Result, Results, Run
from benchmarks.quality.workloads import WORKLOADS
from p2pnode.cli.options import names, one_of
from p2pnode.testbed.attacks.registry import ON_SIZES

NODES = {1: 5, 2: 7}
"""The number of sites for each number of attackers."""

UPDATES = {1: ("ipm=10", "alie=10", "drift"), 2: ("ipm=10", "alie=10", "drift", "fan")}
"""The attacks on updates. The default rule clips any far update to one length, so a larger factor does no more harm."""

SEARCH_SEED, CANDIDATES = 0, 2
"""All attacks run with this seed. Only so many of the worst then run with the measured seeds."""

RUINED = -1000.0
"""The share in percent of a run that diverges, or whose loss has grown beyond any meaningful comparison."""

UNDEFENDED = "undefended ipm=10,sizes-zero"


@dataclass(frozen=True, slots=True)
class Row:
    """Each figure is a share of the gap in percent, from one honest site alone to the honest sites' pooled data.

    Args:
        undefended: The rule is the plain mean. A share below `RUINED` is shown as that.
        unweighted, default: This is the mean over the seeds under the worst attack, without and with gradient
            weighting. The next field names that attack.
    """

    workload: str
    attackers: int
    undefended: float
    unweighted: float
    unweighted_under: str
    default: float
    default_under: str


@app.command()
def quality_under_attack(
    data_dir: Annotated[Path, typer.Option(help=f"Folder that holds {LAYOUT}.")],
    workloads: Annotated[str, typer.Option(help="A list of workloads, as for `quality`.")] = ",".join(WORKLOADS),
    attackers: Annotated[
        list[int] | None, typer.Option(min=1, max=2, help="One among five, or two among seven. Default: both.")
    ] = None,
    seed: Annotated[list[int] | None, typer.Option(min=0, help="Default: 2, 3 and 4.")] = None,
    results: Annotated[
        Path | None, typer.Option(help="Append each finished run to this file, and skip the runs that it has.")
    ] = None,
    as_json: AsJson = False,
) -> None:
    """How much of the gap to pooled training is closed under the worst attack, with and without gradient weighting.

    Each attack on updates is combined with each lie about gradient sizes. The sites run in one process.
    """
    chosen = [name if ":" in name else one_of("workloads", name, WORKLOADS) for name in names(workloads)]
    known = Results(results)
    torch.set_num_threads(1)
    cells = [*product(attackers or NODES, chosen)]
    rows = (_Grid(name, f, data_dir, known).row(seed or SEEDS) for f, name in tracked(cells))
    report(rows, as_json, "Percent of the gap closed under attack")


@dataclass(frozen=True)
class _Grid:
    """The runs of one workload with f attackers. A run is named by its network and its attacks."""

    workload: str
    f: int
    data: Path
    known: Results

    def row(self, seeds: Sequence[int]) -> Row:
        unweighted = self._worst([f"unweighted {update}" for update in UPDATES[self.f]], seeds)
        default = self._worst([*self._weighted_runs()], seeds)
        return Row(self.workload, self.f, self._closes(UNDEFENDED, seeds), *unweighted, *default)

    def _weighted_runs(self) -> Iterator[str]:
        """A workload with SGD states no sizes, so one lie stands for all."""
        work, model = training.prepare(self.workload, self.data, SEARCH_SEED, NODES[self.f])
        is_sgd = isinstance(work.optimizer(model.parameters(), lr=work.lr), torch.optim.SGD)
        for update, lie in product(UPDATES[self.f], sorted(ON_SIZES)[: 1 if is_sgd else None]):
            yield f"default {update},{lie}"

    def _worst(self, runs: Sequence[str], seeds: Sequence[int]) -> tuple[float, str]:
        candidates = sorted(runs, key=lambda run: self._closes(run, [SEARCH_SEED]))[:CANDIDATES]
        share, run = min((self._closes(run, seeds), run) for run in candidates)
        return share, run.split()[1]

    def _closes(self, run: str, seeds: Sequence[int]) -> float:
        """Returns the mean share of the gap in percent, but at least `RUINED`."""
        scores = ([self._score(each, seed) for each in (run, *CENTRAL)] for seed in seeds)
        share = 100 * fmean(training.share_closed(*each) for each in scores)
        return RUINED if math.isnan(share) else max(RUINED, share)

    def _score(self, name: str, seed: int) -> float:
        run = Run(self.workload, seed, f"{self.f} of {NODES[self.f]}: {name}")
        if (result := self.known.get(run)) is None:
            work, _ = training.prepare(self.workload, self.data, seed, NODES[self.f])
            if name in CENTRAL:
                score = CENTRAL[name](work, seed, NODES[self.f] - self.f)
            else:
                network, attacks = name.split()
                rule = "mean" if network == "undefended" else None
                score = attacked_score(work, seed, self.f, names(attacks), weighs=network != "unweighted", rule=rule)
            self.known.add(run, result := Result(score))
        return result.score
