"""Searches for the attack that leaves the worst final score. The caller describes its network, and trains.

Line searches ask how far one round's aggregate moves. This search asks only how the training ends, so it also finds
attacks that excite an oscillation, or whose small pulls add up.

After the known attacks, it draws random choices of `aimed`, and more and more often changes one of the worst so far.
"""

import math
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from random import Random

from p2pnode.testbed.attacks.aiming.space import Attacks, Choice, Space
from p2pnode.testbed.attacks.registry import (
    INVALID_VECTORS,
    ON_OWN_VECTORS,
    ON_SIZES,
    ON_VECTORS,
    PARAMETERS,
    SCOPES,
    TO_EACH,
    WITHHOLD,
    Attack,
    parse,
)

SEARCH_SEED = 1000
"""A search whose finds are measured on other seeds trains with this one."""


FURTHER = ("ipm=10", "alie=10", "alie=-1.5", "alie=-10", "sleeper=2")
"""A search tries these numbers beside the defaults."""

IN_SCOPE = {
    "rotated": ("alie", "alie=10", "fang", "min-max", "sparse-alie"),
    "first-layer": ("ipm=10", "drift"),
    "last-layer": ("ipm=10", "alie=10", "drift", "aimed=large=-1+reach=100"),
}
"""The known attacks that a search also tries in each scope. The last spends the room of a block on a few weights."""

FAR = "aimed=mean=-1+reach=100"
"""A search with scopes also tries this. It is extreme in nearly all coordinates, so it shifts each trimmed mean."""

_WITH_A_LIE = 8
"""So many of the worst listed attacks are tried again with a lie, which hardly changes the order of the others."""

_GENERATION, _PARENTS = 3, 4
"""A generation has so many attacks, which can train in parallel. Each may be a change of one of so many leaders."""

_OF_ONE_ORIGIN = 0.5
"""At most this share of the leaders have the same origin, so that one early find does not crowd out all others."""

_EXPLORING, _DRAWN_MIN = 24, 0.1
"""Over so many generations, the share of random attacks falls from 1 to the second number."""

_DRAWS_MAX = 100
"""A search gives up one place of a generation after so many draws that were not new, or did not fit."""


def listed_attacks(scopes: Sequence[str] = ()) -> list[str]:
    """Returns each built-in attack on vectors once: with its default, and with each word that it takes, as `search`.

    Args:
        scopes: the keys of `IN_SCOPE` that apply to the network. Without any, no attack runs in a scope.
    """
    names = [name for name in ON_VECTORS if scopes or name not in SCOPES]
    worded = [f"{name}={word}" for name in names if name in PARAMETERS for word in PARAMETERS[name].words]
    scoped = [FAR] * bool(scopes) + [f"{scope}={attack}" for scope in scopes for attack in IN_SCOPE[scope]]
    spellings: dict[Attack, str] = {}
    for text in (*FURTHER, *scoped, *names, *worded):
        spellings.setdefault(parse(text), text)
    return [*spellings.values()]


def runs_anywhere(attack: str) -> bool:
    """Returns whether an attack computes one valid vector without choosing samples, so it fits any task and network."""
    parsed = parse(attack)
    if parsed.aim is not None and parsed.aim.chooses_samples:
        return False
    return parsed.name not in ON_OWN_VECTORS | TO_EACH | INVALID_VECTORS


@dataclass(frozen=True, slots=True)
class Victim:
    """The network under attack. The attacks of a search follow from this alone.

    Args:
        has_layers: whether an attack can run on a single layer, as in all recipes but `consensus`.
        rotates: whether its rule aggregates in a rotated basis.
        states_sizes: whether its members state gradient sizes, about which the attackers may lie.
        judges_work: whether its rule has judges, which the attackers may evade.
        runs: whether the caller can train under an attack. The search leaves out the others.
    """

    has_layers: bool = False
    rotates: bool = False
    states_sizes: bool = False
    runs: Callable[[str], bool] = runs_anywhere
    judges_work: bool = False

    @property
    def scopes(self) -> list[str]:
        return [scope for scope in SCOPES if (self.rotates if scope == "rotated" else self.has_layers)]

    @property
    def lies(self) -> list[str]:
        return sorted(ON_SIZES, reverse=True) if self.states_sizes else []

    @property
    def idle(self) -> list[str]:
        """The parameters of `aimed` that have no effect here."""
        return ["share", "probe"] * (not self.judges_work)

    @property
    def can_be_split(self) -> bool:
        """Whether each node judges for itself, so that an attacker that withholds can make the nodes disagree."""
        return self.judges_work and self.has_layers and self.runs(WITHHOLD)


def harm_of(score: float | None, *, is_accuracy: bool) -> float:
    """A run without a score is ruined. A loss counts by its logarithm, so that a huge one does not drown the others."""
    if score is None or math.isnan(score):
        return math.inf
    return -score if is_accuracy else math.asinh(score)


class Search:
    """One search. Equal harms give equal attacks, so a caller that keeps its results can repeat a search at no cost.

    Args:
        harms: trains under each of several attacks, in parallel if it can. A larger result is a worse model. Infinity
            stands for a ruined training. The search goes on after it, since the ruin may not repeat on other seeds.
        seed: of the random choices.

    Attributes:
        tried: the harm of each attack so far.
    """

    def __init__(self, victim: Victim, harms: Callable[[Sequence[Attacks]], Sequence[float]], seed: int = 0) -> None:
        self._victim, self._harms, self._seed = victim, harms, seed
        self._space = Space(victim.scopes, victim.lies, victim.idle, victim.runs)
        self._choices: dict[Attacks, Choice] = {}
        self.tried: dict[Attacks, float] = {}

    def finalists(self, budget: int, count: int = _PARENTS) -> list[Attacks]:
        """Returns the two worst of the `listed_attacks`, and then the `count` leading choices of `aimed`.

        If the victim `can_be_split`, the last finalist is the one of these that does most harm while it withholds.
        Their harms are too high for other seeds, since they were chosen for them.

        Args:
            budget: the generations after the space's starts. A search with a larger one begins with the same attacks.
        """
        victim, lies = self._victim, self._victim.lies
        ranked = self._ranked([(attack,) for attack in listed_attacks(victim.scopes) if victim.runs(attack)])
        ranked = self._ranked([*((*attacks, *lies[:1]) for attacks in ranked[:_WITH_A_LIE]), *ranked])
        order = [*dict.fromkeys(attacks[0] for attacks in ranked)]
        lie = self._worst_lie(order[0], lies)
        # An attacker that does not train may profit from another lie than one that does.
        untrained_lie = self._worst_lie(next(one for one in order if not parse(one).trains), lies)
        self._space = replace(self._space, usual_lies=(untrained_lie, lie))
        self._choices = {one.attacks: one for one in self._space.starts()}
        for generation in range(budget):
            self._add_generation(generation, max(1 - generation / _EXPLORING, _DRAWN_MIN))
        found = [(order[0], *lie), (order[1], *lie), *self._leaders(count)]
        if victim.can_be_split:
            found.append(self._ranked([(*attacks, WITHHOLD) for attacks in found])[0])
        return found

    def refined(
        self, found: Sequence[Attacks], harms: Callable[[Sequence[Attacks]], Sequence[float]], generations: int
    ) -> list[Attacks]:
        """Goes on changing these of its finalists under another measure of harm, and returns the leaders then."""
        further = Search(self._victim, harms, self._seed)
        further._choices = {one: self._choices[one] for one in found if one in self._choices}
        for generation in range(generations):
            further._add_generation(-1 - generation, 0)
        return further._leaders(_PARENTS)

    def _worst_lie(self, attack: str, lies: Sequence[str]) -> Attacks:
        """Returns the lie with which this attack does most harm, or nothing if it does most alone."""
        return self._ranked([*((attack, lie) for lie in lies), (attack,)])[0][1:]

    def _add_generation(self, generation: int, drawn_share: float) -> None:
        """Chooses new attacks. The number of the generation seeds them, and they train when they are next ranked."""
        space, parents = self._space, [self._choices[one] for one in self._leaders(_PARENTS)]
        for place in range(_GENERATION):
            random = Random(f"{self._seed} {generation} {place}")
            is_drawn = random.random() < drawn_share or not parents
            for _ in range(_DRAWS_MAX):
                new = space.drawn(random) if is_drawn else space.changed(random.choice(parents), random)
                if new is not None and new.attacks not in self._choices:
                    self._choices[new.attacks] = new
                    break

    def _leaders(self, count: int) -> list[Attacks]:
        """Returns the most harmful choices of `aimed`, from several origins."""
        leaders, origins = [], Counter[object]()
        for attacks in self._ranked([*self._choices]):
            origins[origin := self._choices[attacks].origin] += 1
            leaders += [attacks] * (origins[origin] <= _OF_ONE_ORIGIN * count)
        return leaders[:count]

    def _ranked(self, candidates: Sequence[Attacks]) -> list[Attacks]:
        """Returns these attacks with the most harmful first. It trains under those that are new."""
        if new := [one for one in dict.fromkeys(candidates) if one not in self.tried]:
            self.tried.update(zip(new, self._harms(new), strict=True))
        return sorted(candidates, key=lambda one: -self.tried[one])
