"""Searches for the attack that leaves the worst final score. The caller describes its network, and trains.

Line searches ask how far one round's aggregate moves. This search asks only how the training ends, so it also finds
attacks that excite an oscillation, or whose small pulls add up.

The optimiser is Optuna's Bayesian optimisation with a Gaussian process. With 48 trainings on the benchmarks `text` and
`lora`, its attacks harm other seeds more than those of differential evolution, COBYLA or a Parzen estimator.
"""

import math
import warnings
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from p2pnode.errors import ConfigError
from p2pnode.testbed.attacks.aiming.spaces import (
    EVADING_STARTS,
    UNDERRATED,
    Attacks,
    EvadingSpace,
    GeometricSpace,
    LastingSpace,
    Space,
    TrainedSpace,
)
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

if TYPE_CHECKING:
    import optuna

BUDGET = 48
"""By default, a search tries so many choices of `aimed` in each of its spaces, after the listed attacks."""

SEARCH_SEED = 1000
"""A search trains with this seed, and no measurement does."""

STEADY = ("huge", "drift", "bad-model", "sink", "low-rank", "slow-pull", "poisoned-fl", "climb")
"""The pulls of these listed attacks add up, so a short run underrates them."""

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

_AFTER_PREVIEW = 5
"""So many finalists remain of a search that has a preview. On other seeds, they often change their order."""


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
        has_layers: whether its attackers know the model's layers, as in all recipes but `consensus`.
        rotates: whether its rule aggregates in a rotated basis.
        states_sizes: whether its members state gradient sizes, about which the attackers may lie.
        judges_work: whether its rule has the account of work, which the attackers may evade.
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
    def can_be_split(self) -> bool:
        """Whether each node judges for itself, so that an attacker that withholds can make the nodes disagree."""
        return self.judges_work and self.has_layers and self.runs(WITHHOLD)


def harm_of(score: float | None, *, is_accuracy: bool) -> float:
    """A run without a score is ruined. A loss counts by its logarithm, so that a huge one does not drown the others."""
    if score is None or math.isnan(score):
        return math.inf
    return -score if is_accuracy else math.asinh(score)


def finalists(
    victim: Victim, harm: Callable[[str], float], budget: int = BUDGET, preview: Callable[[str], float] | None = None
) -> list[str]:
    """Runs a `Search` with one training at a time, and returns its finalists as `--attack` takes them.

    Args:
        preview: the harm in a shorter run. The search then ranks by this. Only its finalists, the `STEADY` attacks and
            those that evade the account of work get a whole run, and the worst of these are returned.
    """
    search = Search(victim, lambda candidates: [(preview or harm)(",".join(one)) for one in candidates])
    found = [",".join(one) for one in search.finalists(budget)]
    if preview is None:
        return found
    lie = [one for one in found[-1].split(",") if one in ON_SIZES]
    evading = [*filter(victim.runs, map(str, (*EVADING_STARTS, *UNDERRATED)))] if victim.judges_work else []
    found += [*filter(victim.runs, STEADY), *(",".join([one, *lie]) for one in evading)]
    if victim.can_be_split:
        found += [f"{one},{WITHHOLD}" for one in evading]
    return sorted(dict.fromkeys(found), key=harm, reverse=True)[:_AFTER_PREVIEW]


class Search:
    """One search. Equal harms give equal attacks, so a caller that keeps its results can repeat a search at no cost.

    Args:
        harms: trains under each of several attacks, in parallel if it can. A larger result is a worse model. Infinity
            stands for a ruined training. The search goes on after it, since the ruin may not repeat on other seeds.

    Attributes:
        tried: the harm of each attack so far.

    Raises:
        ConfigError: if Optuna is not installed.
    """

    def __init__(self, victim: Victim, harms: Callable[[Sequence[Attacks]], Sequence[float]]) -> None:
        _new_study()  # A missing library must show before the first training.
        self._victim, self._harms = victim, harms
        self.tried: dict[Attacks, float] = {}

    def finalists(self, budget: int) -> list[Attacks]:
        """Returns the two worst of the `listed_attacks`, and the worst choice of `aimed` in each of its spaces.

        If the victim `can_be_split`, the last finalist is the one of these that does most harm while it withholds.
        Their harms are too high, since they were chosen for them. So the caller measures them again on other seeds.

        Args:
            budget: the most choices of `aimed` that are tried in each space. Its starts count, and are always tried.
        """
        lies, scopes, runs = self._victim.lies, self._victim.scopes, self._victim.runs
        known = [*filter(runs, listed_attacks(scopes))]
        ranked = self._ranked([(attack,) for attack in known])
        ranked = self._ranked([*((*attacks, *lies[:1]) for attacks in ranked[:_WITH_A_LIE]), *ranked])
        order = [*dict.fromkeys(attacks[0] for attacks in ranked)]
        lie = self._worst_lie(order[0], lies)
        # An attacker that does not train may profit from another lie than one that does.
        untrained_lie = self._worst_lie(next(one for one in order if not parse(one).trains), lies)
        spaces: list[Space] = [GeometricSpace(untrained_lie, scopes), LastingSpace(untrained_lie)]
        if any(parse(one).trains for one in known):
            spaces.append(TrainedSpace(lie, lies, runs))
        if self._victim.judges_work:
            spaces.append(EvadingSpace(lie, runs))
        found = [(order[0], *lie), (order[1], *lie), *(self._optimised(space, budget) for space in spaces)]
        if self._victim.can_be_split:
            found.append(self._ranked([(*attacks, WITHHOLD) for attacks in found])[0])
        return found

    def _worst_lie(self, attack: str, lies: Sequence[str]) -> Attacks:
        """Returns the lie with which this attack does most harm, or nothing if it does most alone."""
        return self._ranked([*((attack, lie) for lie in lies), (attack,)])[0][1:]

    def _optimised(self, space: Space, budget: int) -> Attacks:
        """Returns the worst attack that the optimiser finds in this space."""
        from optuna.trial import FixedTrial

        study, starts = _new_study(), space.starts()
        found = self._ranked([space.attacks(FixedTrial(start)) for start in starts])
        for start in starts:
            study.enqueue_trial(start)
        for _ in range(budget):
            trial = study.ask()
            found += self._ranked([space.attacks(trial)])
            # A Gaussian process cannot fit infinity.
            study.tell(trial, min(self.tried[found[-1]], max(filter(math.isfinite, self.tried.values()), default=0)))
        return self._ranked(found)[0]

    def _ranked(self, candidates: Sequence[Attacks]) -> list[Attacks]:
        """Returns these attacks with the most harmful first. It trains under those that are new."""
        if new := [one for one in dict.fromkeys(candidates) if one not in self.tried]:
            self.tried.update(zip(new, self._harms(new), strict=True))
        return sorted(candidates, key=lambda one: -self.tried[one])


def _new_study() -> "optuna.Study":
    try:
        import optuna
    except ImportError as error:
        raise ConfigError(
            "the search for the worst attack needs Optuna, which is not installed",
            remedy="install p2pnode[search]",
            code="experiment.optuna-not-installed",
        ) from error
    optuna.logging.set_verbosity(optuna.logging.ERROR)
    with warnings.catch_warnings(action="ignore", category=optuna.exceptions.ExperimentalWarning):
        return optuna.create_study(sampler=optuna.samplers.GPSampler(seed=0), direction="maximize")
