"""Searches each network's worst attack and ByzFL's best rule, and trains all that the table needs."""

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from itertools import product
from statistics import fmean

from benchmarks.headline.networks import ABSENT, ALONE, BYZFL, LONGER, REAL, RECIPES, SEEDS, UNDEFENDED, Setting
from benchmarks.headline.table import best_of_byzfl, worst_attack
from benchmarks.quality.results import Results, Run
from p2pnode.testbed.attacks.aiming.worst import FAR, SEARCH_SEED, STEADY, finalists
from p2pnode.testbed.experiments.grid import NO_ATTACK
from p2pnode.testbed.experiments.worst_attack import victim_of

_AGGREGATORS = "TrMean Median GeometricMedian Krum MultiKrum CenteredClipping MDA MoNNA Meamed SMEA"
"""These are all robust ones but CAF, whose loop did not end under `false-labels`."""

BYZFL_RULES = [before + last for before in ("", "Clipping+NNM+", "ARC+NNM+") for last in _AGGREGATORS.split()]
"""Each aggregator runs alone, after the pre-aggregators of ByzFL's own benchmark, and with adaptive clipping."""

SCREENING = (
    "aimed=trained=1+goal=mislabel+rows=all+reach=2",
    "aimed=trained=1+goal=negate+rows=all+reach=1",
    "drift",
    "ascent",
    "false-labels",
)
"""These attacks choose the first rule of ByzFL that gets a search. The cheap ones come first."""

SEARCHED_RULES = 3
"""At most so many rules of ByzFL get a search."""


def most_robust(met: Mapping[str, dict[str, float]], attacks: Sequence[str], score: Callable[[str, str], float]) -> str:
    """Returns the network whose lowest score under these attacks is highest.

    Args:
        met: For each network, its scores under the attacks that it has met. Only the leader meets a further one.
    """
    while True:
        leader = max(met, key=lambda network: min(met[network].values(), default=math.inf))
        if (attack := next((one for one in attacks if one not in met[leader]), None)) is None:
            return leader
        met[leader][attack] = score(leader, attack)


class Measurement:
    """Adds the runs to `known` that it lacks, and tells of each before it begins."""

    def __init__(self, setting: Setting, known: Results, tell: Callable[[Run], None]) -> None:
        self._setting, self._known, self._tell = setting, known, tell

    def complete(self) -> None:
        for recipe in RECIPES:
            self._search(recipe)
        searched = [*RECIPES, *self._search_byzfl()]
        # A search is partly luck, so each network also meets the worst attacks of the others.
        for network, attack in product(searched, [worst_attack(self._known, one) for one in searched]):
            if self._setting.can_run(network, attack):
                self._score(network, attack)
        defended = [*RECIPES, best_of_byzfl(self._known)]
        for network, attack in product([*defended, UNDEFENDED], [NO_ATTACK, ABSENT]):
            self._score(network, attack)
        self._score(UNDEFENDED, FAR)
        self._score(ALONE, NO_ATTACK)
        self._score(LONGER + ALONE, NO_ATTACK)
        for network in defended:
            for attack in (worst_attack(self._known, network), *STEADY):
                self._score(LONGER + network, attack)
        # These have no cells. They confirm the long runs, and give the search's seed a control.
        for recipe in RECIPES:
            self._score(LONGER + REAL + recipe, worst_attack(self._known, LONGER + recipe))
        self._practice(ALONE, NO_ATTACK)
        for recipe in RECIPES:
            self._score(REAL + recipe, worst_attack(self._known, recipe))

    def _search(self, network: str) -> list[str]:
        """Returns the finalists of a network's search, after it has measured them on the table's seeds."""
        victim = victim_of(replace(self._setting.trial(network, FAR, SEARCH_SEED), attack=()))
        found = finalists(victim, lambda attack: -self._practice(network, attack))
        for attack in found:
            self._score(network, attack)
        return found

    def _search_byzfl(self) -> list[str]:
        """Returns the networks that had a search. Each was the most robust one under all attacks found until then."""
        attacks, searched = [*SCREENING], list[str]()
        met = {BYZFL + rule: dict[str, float]() for rule in BYZFL_RULES}
        while len(searched) < SEARCHED_RULES:
            leader = most_robust(met, attacks, self._practice)
            if leader in searched:
                break
            searched.append(leader)
            # The order does not change the next leader, but strong attacks rule the others out sooner.
            attacks = sorted(self._search(leader), key=partial(self._practice, leader)) + attacks
        return searched

    def _practice(self, network: str, attack: str) -> float:
        return self._score(network, attack, [SEARCH_SEED])

    def _score(self, network: str, attack: str, seeds: Sequence[int] = SEEDS) -> float:
        scores = []
        for seed in seeds:
            if (result := self._known.get(run := self._setting.run(network, attack, seed))) is None:
                self._tell(run)
                self._known.add(run, result := self._setting.train(network, attack, seed))
            scores.append(result.score)
        return fmean(scores)
