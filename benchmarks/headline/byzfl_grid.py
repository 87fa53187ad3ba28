"""Names and trains the runs of ByzFL's server, and chooses its most robust rule and learning rate."""

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from statistics import fmean
from typing import Self

from benchmarks.headline.byzfl_server import trained_by_byzfl
from benchmarks.quality.attacked import CALM, Grid
from benchmarks.quality.results import Result, Run
from benchmarks.quality.workloads import Workload
from p2pnode.cli.options import names
from p2pnode.errors import NonFinite
from p2pnode.testbed.attacks.aiming.worst import Victim

BYZFL = "ByzFL"

_AGGREGATORS = "TrMean Median GeometricMedian Krum MultiKrum CenteredClipping MDA MoNNA Meamed SMEA"
"""These are all robust ones but CAF, whose loop did not end under `false-labels`."""

RULES = [before + last for before in ("", "Clipping+NNM+", "ARC+NNM+") for last in _AGGREGATORS.split()]
"""Each aggregator runs alone, after the pre-aggregators of ByzFL's own benchmark, and with adaptive clipping."""

RATES = 0.0001, 0.0003, 0.001, 0.003, 0.01, 0.03, 0.1, 0.3
"""ByzFL's learning rate is one of these. Its choice begins with that of the workload."""

SCREENING = (
    "aimed=trained=1+goal=mislabel+rows=all+reach=2",
    "min-max=unit",
    "aimed=trained=1+goal=negate+rows=all+reach=1",
    "drift",
    "ascent",
)
"""These attacks and the worst ones on our networks choose the rule and the rate."""


@dataclass(frozen=True)
class ByzflGrid(Grid):
    """The runs of ByzFL's server with this `aggregator` and learning rate. Each of its rounds has one gradient.

    The rate has the meaning of torch's SGD. ByzFL damps its momentum, so its own setting is ten times as high.
    """

    recipe: str = "trimmed"
    f: int = 1
    rounds: int = 1
    local_steps: int = 1
    aggregator: str = RULES[0]
    lr: float = 0.01

    @property
    def name(self) -> str:
        return f"{self.aggregator} at {self.lr:g}"

    def named(self, name: str) -> Self:
        """Returns the grid that has this `name`, and is otherwise like this one."""
        aggregator, _, lr = name.partition(" at ")
        return replace(self, aggregator=aggregator, lr=float(lr))

    def run(self, name: str, seed: int) -> Run:
        if name == "alone":
            return super().run(name, seed)
        return Run(self.workload, seed, f"{BYZFL}: {name}", self.name, self.rounds)

    def victim(self, network: str, work: Workload, *, in_one_process: bool = False) -> Victim:
        """Its attackers know the layers, as those of `trimmed` do."""
        return replace(super().victim(network, work, in_one_process=in_one_process), rotates=False, judges_work=False)

    def train(self, name: str, data: Path, seed: int) -> Result:
        if name == "alone":
            return super().train(name, data, seed)
        listed, work = name.partition(" ")[2], replace(self.work(data, seed), lr=self.lr)
        try:
            model = trained_by_byzfl(work, seed, self.f, () if listed == CALM else names(listed), self.aggregator)
        except NonFinite:
            return Result(math.nan, loss=math.nan, honest_loss=math.nan)
        honest_loss = work.honest_loss(model, self.n - self.f)
        return Result(work.score(model), loss=work.test_loss(model), honest_loss=honest_loss)


def most_robust[Network](
    met: Mapping[Network, dict[str, float]], attacks: Sequence[str], score: Callable[[Network, str], float]
) -> Network:
    """Returns the network whose lowest score under these attacks is highest.

    Args:
        met: For each network, its scores under the attacks that it has met. Only the leader meets a further one.
    """

    def usual_score(attack: str) -> float:
        return fmean([scores[attack] for scores in met.values() if attack in scores] or [0])

    while True:
        leader = max(met, key=lambda network: min(met[network].values(), default=math.inf))
        if not (unmet := [one for one in attacks if one not in met[leader]]):
            return leader
        # The order changes no result, but a strong attack rules a network out sooner.
        attack = min(unmet, key=usual_score)
        met[leader][attack] = score(leader, attack)


def tuned(first: ByzflGrid, attacks: Sequence[str], score: Callable[[ByzflGrid, str], float]) -> ByzflGrid:
    """Returns a network that beats its rule at the neighbouring rates, and all other rules at its rate."""
    met = {first: dict[str, float]()}
    while True:
        leader = most_robust(met, attacks, score)
        place = RATES.index(leader.lr)
        other_rates = [replace(leader, lr=other) for other in RATES[max(0, place - 1) : place + 2]]
        other_rules = [replace(leader, aggregator=other) for other in RULES]
        if not (rivals := [one for one in other_rates if one not in met] or [o for o in other_rules if o not in met]):
            return leader
        met.update({rival: {} for rival in rivals})
