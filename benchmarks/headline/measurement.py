"""Searches each network's worst attack and ByzFL's most robust rule and rate, and trains all that the table needs."""

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from itertools import product
from statistics import fmean

from benchmarks.headline.networks import (
    ABSENT,
    ALONE,
    FALSE_LABELS,
    REAL,
    RECIPES,
    SEEDS,
    UNDEFENDED,
    Setting,
    byzfl_network,
    rule_and_rate,
)
from benchmarks.headline.table import best_of_byzfl, worst_attack
from benchmarks.quality.results import Results, Run
from p2pnode.testbed.attacks.aiming.worst import FAR, SEARCH_SEED, finalists
from p2pnode.testbed.experiments.grid import NO_ATTACK

_AGGREGATORS = "TrMean Median GeometricMedian Krum MultiKrum CenteredClipping MDA MoNNA Meamed SMEA"
"""These are all robust ones but CAF, whose loop did not end under `false-labels`."""

BYZFL_RULES = [before + last for before in ("", "Clipping+NNM+", "ARC+NNM+") for last in _AGGREGATORS.split()]
"""Each aggregator runs alone, after the pre-aggregators of ByzFL's own benchmark, and with adaptive clipping."""

RATES = 0.0001, 0.0003, 0.001, 0.003, 0.01, 0.03, 0.1, 0.3
"""ByzFL's learning rate is one of these. Its choice begins with `OUR_RATE`."""

OUR_RATE = 0.01

SCREENING = (
    "aimed=trained=1+goal=mislabel+rows=all+reach=2",
    "min-max=unit",
    "aimed=trained=1+goal=negate+rows=all+reach=1",
    "drift",
    "ascent",
)
"""These attacks choose the first network of ByzFL that gets a search."""

LATE = "sign-flip", "ipm"
"""These attacks harm only after hundreds of rounds, and not on every seed. So they always run on the table's seeds."""

SEARCHED_NETWORKS = 3
"""At most so many networks of ByzFL get a search."""

PREVIEW = 10
"""A search ranks its attacks in runs that are so many times shorter. Its finds and the steady ones get whole runs."""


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


def tuned(met: dict[str, dict[str, float]], attacks: Sequence[str], score: Callable[[str, str], float]) -> str:
    """Returns a network of ByzFL that beats its rule at the neighbouring rates, and all other rules at its rate.

    The arguments are those of `most_robust`. It adds the networks that it has compared to `met`.
    """
    while True:
        leader = most_robust(met, attacks, score)
        rule, rate = rule_and_rate(leader)
        place = RATES.index(rate)
        other_rates = [byzfl_network(rule, other) for other in RATES[max(0, place - 1) : place + 2]]
        other_rules = [byzfl_network(other, rate) for other in BYZFL_RULES]
        if not (rivals := [one for one in other_rates if one not in met] or [o for o in other_rules if o not in met]):
            return leader
        met.update({rival: {} for rival in rivals})


class Measurement:
    """Adds the runs to `known` that it lacks, and tells of each before it begins."""

    def __init__(self, setting: Setting, known: Results, tell: Callable[[Run], None]) -> None:
        self._setting, self._known, self._tell = setting, known, tell

    def complete(self) -> None:
        worst = [min(self.search(recipe), key=partial(self._score, recipe)) for recipe in RECIPES]
        searched = [*RECIPES, *self.search_byzfl(worst)]
        # A search is partly luck, so each network also meets the worst attacks of the others.
        for network, attack in product(searched, [worst_attack(self._known, one) for one in searched]):
            if (adapted := self._setting.adapted(network, attack)) is not None:
                self._score(network, adapted)
        networks = [*RECIPES, best_of_byzfl(self._known), UNDEFENDED]
        for network, attack in product(networks, [NO_ATTACK, ABSENT]):
            self._score(network, attack)
        for attack in (FALSE_LABELS, FAR):
            self._score(UNDEFENDED, attack)
        self._score(ALONE, NO_ATTACK)
        for recipe in RECIPES:
            for attack in (NO_ATTACK, FALSE_LABELS):
                self._score(REAL + recipe, attack, SEEDS[:1])
            self._score(REAL + recipe, worst_attack(self._known, recipe))

    def search(self, network: str) -> list[str]:
        """Returns the finalists of a network's search, after it has measured them on the table's seeds."""
        shorter = replace(self._setting, gradients=self._setting.gradients // PREVIEW)
        found = finalists(
            self._setting.victim(network),
            lambda attack: -self._practice(network, attack),
            preview=lambda attack: -Measurement(shorter, self._known, self._tell)._practice(network, attack),
        )
        for attack in (*found, *LATE, FALSE_LABELS):
            self._score(network, attack)
        return found

    def search_byzfl(self, others: Sequence[str]) -> list[str]:
        """Returns the networks that had a search. Each was the most robust one under all attacks found until then.

        The table holds the worst attacks on `others` against ByzFL too, so its choice must know them.
        """
        attacks, searched = [*SCREENING], list[str]()
        met = {byzfl_network(BYZFL_RULES[0], OUR_RATE): dict[str, float]()}
        while len(searched) < SEARCHED_NETWORKS:
            if (leader := tuned(met, attacks, self._practice)) in searched:
                break
            searched.append(leader)
            found = [*self.search(leader), *filter(None, (self._setting.adapted(leader, one) for one in others))]
            # The order does not change the next leader, but strong attacks rule the others out sooner.
            attacks = sorted(found, key=partial(self._practice, leader)) + attacks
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
