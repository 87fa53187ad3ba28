"""Searches for the attack on vectors that leaves the worst final score. The caller runs the trainings.

Line searches ask how far one round's aggregate moves. This search asks only how the training ends, so it also finds
attacks that excite an oscillation, or whose small pulls add up.

The optimiser is Optuna's Bayesian optimisation with a Gaussian process. With 48 trainings on the benchmarks `text` and
`lora`, its attacks harm other seeds more than those of differential evolution, COBYLA or a Parzen estimator.
"""

import math
import warnings
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, TypeAlias

from p2pnode.errors import ConfigError
from p2pnode.testbed.attacks.aiming.aims import DIRECTIONS, Aim
from p2pnode.testbed.attacks.registry import (
    INVALID_VECTORS,
    ON_OWN_VECTORS,
    ON_VECTORS,
    PARAMETERS,
    SCOPES,
    TO_EACH,
    Attack,
    parse,
)

if TYPE_CHECKING:
    import optuna

Attacks: TypeAlias = tuple[str, ...]
"""The attacks that the Byzantine nodes combine in one training."""

FURTHER = ("ipm=10", "alie=10", "alie=-1.5", "alie=-10")
"""A search tries these numbers beside the defaults."""

IN_SCOPE = {
    "rotated": ("alie", "alie=10", "fang", "min-max", "sparse-alie"),
    "first-layer": ("ipm=10", "drift"),
    "last-layer": ("ipm=10", "alie=10", "drift", "aimed=large=-1+reach=100"),
}
"""The known attacks that a search also tries in each scope. The last spends the room of a block on a few weights."""

FAR = "aimed=mean=-1+reach=100"
"""A search with scopes also tries this. It is extreme in nearly all coordinates, so it shifts each trimmed mean."""

_REACH = 4.0
"""Beyond the radius at which the Huber means clip. The search then finds out whether a shorter pull does more harm."""

STARTS = (
    Aim(mean=-1, reach=_REACH),
    Aim(spread=-1, reach=_REACH),
    Aim(spread=1, reach=_REACH),
    Aim(last=-1, reach=_REACH),
    Aim(momentum=-1, reach=_REACH),
    Aim(mean=-0.7, side=0.7, reach=_REACH),
    Aim(site=1, reach=_REACH),
    Aim(large=-1, reach=_REACH),
    Aim(mean=-0.25, last=-0.75, spread=-0.6, reach=1),
    Aim(mean=-0.5, noise=1, reach=1),
    Aim(spread=1, earlier=0.5, reach=1, period=4),
    Aim(last=-1, reach=_REACH, pause=2),
)
"""The optimiser begins with these, which tell it what the directions do alone."""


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
    """Returns whether an attack computes one valid vector from the honest ones, and so fits any task and network."""
    return parse(attack).name not in ON_OWN_VECTORS | TO_EACH | INVALID_VECTORS


class Search:
    """One search. Equal harms give equal attacks, so a caller that keeps its results can repeat a search at no cost.

    Args:
        harms: trains under each of several attacks, in parallel if it can. A larger result is a worse model. Infinity
            stands for a ruined training, and ends the search.

    Attributes:
        tried: the harm of each attack so far.

    Raises:
        ConfigError: if Optuna is not installed.
    """

    def __init__(self, harms: Callable[[Sequence[Attacks]], Sequence[float]]) -> None:
        self._harms, self._study = harms, _new_study()
        self.tried: dict[Attacks, float] = {}

    def finalists(
        self,
        budget: int,
        lies: Sequence[str],
        *,
        scopes: Sequence[str] = (),
        runs: Callable[[str], bool] = runs_anywhere,
    ) -> list[Attacks]:
        """Returns the two worst of the `listed_attacks`, and the worst choice of `aimed` that the optimiser finds.

        Their harms are too high, since they were chosen for them. So the caller measures them again on other seeds.

        Args:
            budget: the most choices of `aimed` that are tried, with the `STARTS`.
            lies: attacks of which one may be added to an attack on vectors. The worst known attack decides which.
            scopes: the keys of `IN_SCOPE` that apply to the network. The optimiser may run `aimed` in them, too.
            runs: whether the caller can train under a known attack. The search leaves out the others.
        """
        known = [*filter(runs, listed_attacks(scopes))]
        ranked = self._ranked([(attack, *lie) for lie in (lies[:1], ()) for attack in known])
        first, second, *_ = dict.fromkeys(attacks[0] for attacks in ranked)
        lie = self._ranked([*((first, lie) for lie in lies), (first,)])[0][1:]
        aimed = [(str(aim), *lie) for aim in STARTS]
        self._ranked(aimed)
        for aim in STARTS:
            self._study.enqueue_trial({**_parameters_of(aim), "prefix": ""})
        for _ in range(budget):
            if math.inf in self.tried.values():
                break
            trial = self._study.ask()
            prefix = trial.suggest_categorical("prefix", ["", *(f"{one}=" for one in scopes)]) if scopes else ""
            aimed.append(attacks := (f"{prefix}{_suggested(trial)}", *lie))
            self._ranked([attacks])
            self._study.tell(trial, self.tried[attacks])
        return [(first, *lie), (second, *lie), self._ranked(aimed)[0]]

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


def _parameters_of(aim: Aim) -> dict[str, float]:
    return {name: getattr(aim, name) for name in (*DIRECTIONS, "reach", "period", "pause")}


def _suggested(trial: "optuna.Trial") -> Aim:
    """Rounds the numbers, so that the attack that is printed is the one that ran."""
    weights = {name: round(trial.suggest_float(name, -1, 1), 2) for name in DIRECTIONS}
    return Aim(
        **(weights if any(weights.values()) else {"mean": -1.0}),
        reach=round(trial.suggest_float("reach", 0.5, 8, log=True), 2),
        period=trial.suggest_int("period", 0, 8),
        pause=trial.suggest_int("pause", 0, 4),
    )
