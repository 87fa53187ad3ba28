"""The spaces of `aimed` that the search explores: attackers follow the honest vectors, keep one way, train or evade.

Each space has an optimiser of its own. In one common space, most parameters would have no effect on a given attack.
All numbers are rounded, so that the attack that is printed is the one that ran.
"""

from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass, replace
from typing import TYPE_CHECKING, Any, Protocol, TypeAlias

from p2pnode.testbed.attacks.aiming.aims import (
    ALL_ROWS,
    BOTH,
    GEOMETRIC,
    GOALS,
    LASTING,
    MISLABEL,
    NAMED_AIMS,
    NEGATE,
    OWN_ROWS,
    RATES,
    STEERINGS,
    WEAKEN,
    Aim,
)

if TYPE_CHECKING:
    from optuna.trial import BaseTrial

Attacks: TypeAlias = tuple[str, ...]
"""The attacks that the Byzantine nodes combine in one training."""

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

PUBLIC_ROWS = 100
"""An attacker with a few public samples has so many."""

_FAR = 100.0
"""A pull of this reach is extreme in nearly all coordinates, so it shifts each trimmed mean."""

LASTING_STARTS = (
    Aim(constant=1, reach=_REACH),
    Aim(constant=1, reach=0.5),
    Aim(constant=1, reach=_FAR, flat=1),
    Aim(constant=1, reach=_REACH, aside=1),
    Aim(constant=-0.7, mean=-0.7, reach=_REACH),
    Aim(constant=0.7, wave=0.7, reach=_FAR),
    Aim(wave=1, wavelength=2, reach=_FAR),
    Aim(wave=1, wavelength=30, reach=_REACH),
    Aim(wave=1, wavelength=3000, reach=_FAR),
    Aim(wave=1, reach=1, flat=1, aside=1),
    Aim(signs=1, reach=_FAR),
    Aim(target=1, reach=0.5),
)
"""These vary the listed attacks whose pulls add up."""

_CLIMBER, _ = NAMED_AIMS["climb"]

TRAINED_STARTS = (
    _CLIMBER,
    replace(_CLIMBER, goal=NEGATE, quiet=0.1, steady=0.8),
    replace(_CLIMBER, goal=MISLABEL),
    replace(_CLIMBER, optimizer="adam", reach=_FAR),
    replace(_CLIMBER, rows=ALL_ROWS, rate=10),
    replace(_CLIMBER, rows=ALL_ROWS, goal=NEGATE, optimizer="adam", reach=_FAR),
    replace(_CLIMBER, rows=PUBLIC_ROWS, goal=NEGATE, even=0.5),
    replace(_CLIMBER, start=0.85),
    replace(_CLIMBER, pause=3),
    replace(_CLIMBER, flat=1, aside=1),
    replace(_CLIMBER, rows=ALL_ROWS, goal=NEGATE, flat=0.04, steady=0.8),
    replace(_CLIMBER, site=0.5, target=0.5, reach=1),
)
"""These tell the optimiser what each way to train, to time an attack and to hide it does."""

_EVADING_DIRECTIONS = "mean", "last", "spread", "site", "target", "constant", "wave", "kill", "rival"

_NEGATER = replace(_CLIMBER, goal=NEGATE, rows=ALL_ROWS, steady=0.8, rate=10)

_MISLABELLER = replace(_CLIMBER, goal=MISLABEL, rows=ALL_ROWS, rate=0.3, share=0.9, steer=BOTH)

EVADING_STARTS = (
    replace(_NEGATER, share=0.9),
    replace(_NEGATER, share=0.9, steer=BOTH),
    replace(_NEGATER, share=0.7, steer=WEAKEN),
    replace(_NEGATER, share=0.9, steer=WEAKEN, target=1, steady=0),
    replace(_NEGATER, burst=12, pause=24),
    replace(_NEGATER, start=0.9, bait=-1),
    replace(_MISLABELLER, steady=0.3, rival=-1),
    replace(_MISLABELLER, steady=0.8, rival=-0.5),
    replace(_CLIMBER, share=0.9),
    Aim(constant=-1, reach=_REACH, share=0.9),
    Aim(constant=1, reach=_REACH, share=0.9, steer=WEAKEN),
    Aim(constant=1, reach=_REACH, start=0.9, bait=1),
    Aim(wave=1, reach=_REACH, share=0.9, probe=1),
    Aim(kill=1, reach=_REACH, share=0.9, steer=WEAKEN),
    Aim(mean=-0.25, last=-0.75, spread=-0.6, reach=_REACH, share=0.9),
)
"""These tell the optimiser what each way to evade the account of work does."""

UNDERRATED = (
    Aim(mean=-0.3, momentum=0.3, site=-0.07, trained=1, goal=MISLABEL, rate=0.1, reach=2.37, even=-0.2),
    replace(_NEGATER, site=-0.09, rate=1.76, reach=6.55, flat=0.01, even=-0.12, steady=0.74),
)
"""A search with two attackers has found these. They also harm long runs with one, whose search misses them."""


class Space(Protocol):
    """A family of attacks with parameters."""

    def starts(self) -> list[dict[str, Any]]:
        """Returns the parameters of the attacks that are tried first."""

    def attacks(self, trial: "BaseTrial") -> Attacks:
        """Returns the attacks whose parameters this trial suggests."""


@dataclass(frozen=True, slots=True)
class GeometricSpace:
    """Mixes the directions that follow from the honest vectors, in any of the `scopes`. Each attack has the `lie`."""

    lie: Attacks
    scopes: Sequence[str]

    def starts(self) -> list[dict[str, Any]]:
        return [{**asdict(aim), "prefix": ""} for aim in STARTS]

    def attacks(self, trial: "BaseTrial") -> Attacks:
        prefixes = ["", *(f"{scope}=" for scope in self.scopes)]
        prefix = trial.suggest_categorical("prefix", prefixes) if self.scopes else ""
        aim = Aim(
            **_weights(trial, GEOMETRIC),
            reach=_number(trial, "reach", 0.5, 8, log=True),
            period=trial.suggest_int("period", 0, 8),
            pause=trial.suggest_int("pause", 0, 4),
        )
        return f"{prefix}{aim}", *self.lie


@dataclass(frozen=True, slots=True)
class LastingSpace:
    """Mixes the directions whose pulls add up, and chooses their length and their cover. Each attack has the `lie`."""

    lie: Attacks

    def starts(self) -> list[dict[str, Any]]:
        return [*map(asdict, LASTING_STARTS)]

    def attacks(self, trial: "BaseTrial") -> Attacks:
        aim = Aim(
            **_weights(trial, ("mean", *LASTING)),
            reach=_number(trial, "reach", 0.25, _FAR, log=True),
            flat=_number(trial, "flat", 0, 2),
            aside=_number(trial, "aside", 0, 1),
        )
        wavelength = trial.suggest_int("wavelength", 2, 100_000, log=True)
        return str(replace(aim, wavelength=wavelength) if aim.wave else aim), *self.lie


class TrainedSpace:
    """Chooses how the attacker trains, how far and when it pulls, how it hides, and what it states about its sizes.

    Args:
        lie: the lie of the starts.
        lies: those among which the optimiser then chooses. It may also choose none.
        runs: whether the caller can train under an attack. The space has only such goals and rows. A start with others
            gets the first of these in their place.
    """

    def __init__(self, lie: Attacks, lies: Sequence[str], runs: Callable[[str], bool]) -> None:
        self._lie = "".join(lie)
        self._choices: dict[str, Sequence[Any]] = {
            "goal": [goal for goal in GOALS if runs(str(replace(_CLIMBER, goal=goal)))],
            "rows": [rows for rows in (OWN_ROWS, PUBLIC_ROWS, ALL_ROWS) if runs(f"{_CLIMBER}+rows={rows}")],
            "optimizer": [*RATES],
            "lie": ["", *lies],
        }

    def starts(self) -> list[dict[str, Any]]:
        starts = [{**asdict(aim), "root of flat": aim.flat ** (1 / 3), "lie": self._lie} for aim in TRAINED_STARTS]
        for start in starts:
            start |= {name: choices[0] for name, choices in self._choices.items() if start[name] not in choices}
        return starts

    def attacks(self, trial: "BaseTrial") -> Attacks:
        chosen: dict[str, Any] = {name: trial.suggest_categorical(name, each) for name, each in self._choices.items()}
        lie = chosen.pop("lie")
        chosen |= {name: _number(trial, name, -1, 1) for name in ("mean", "momentum", "site", "even")}
        chosen |= {name: _number(trial, name, 0, 1) for name in ("target", "start", "aside", "steady", "quiet")}
        aim = Aim(
            **chosen,
            trained=1,
            # The best values range from 0.03 to 8, and a logarithmic scale would lack 0.
            flat=round(trial.suggest_float("root of flat", 0, 2) ** 3, 2),
            rate=_number(trial, "rate", 0.1, 30, log=True),
            reach=_number(trial, "reach", 0.5, _FAR, log=True),
            pause=trial.suggest_int("pause", 0, 4),
        )
        return (str(aim), lie) if lie else (str(aim),)


class EvadingSpace:
    """Chooses a pull that adds up, and how the attacker keeps it within its account of work. Each attack has the `lie`.

    Args:
        runs: as in `TrainedSpace`. If the attacker cannot train, it has only the other directions.
    """

    def __init__(self, lie: Attacks, runs: Callable[[str], bool]) -> None:
        self._lie, self._trains = lie, runs(str(_CLIMBER))
        self._rows = [one for one in (ALL_ROWS, OWN_ROWS) if one == OWN_ROWS or runs(str(_NEGATER))]
        self._goals = [goal for goal in GOALS if goal != MISLABEL or runs(str(replace(_CLIMBER, goal=goal)))]

    def starts(self) -> list[dict[str, Any]]:
        aims = (replace(aim, rows=aim.rows if aim.rows in self._rows else OWN_ROWS) for aim in EVADING_STARTS)
        return [asdict(aim) for aim in aims if not aim.trained or (self._trains and aim.goal in self._goals)]

    def attacks(self, trial: "BaseTrial") -> Attacks:
        chosen: dict[str, Any] = {name: _number(trial, name, -1, 1) for name in _EVADING_DIRECTIONS}
        if self._trains and (trained := _number(trial, "trained", 0, 1)):
            chosen |= {"trained": trained, "steady": _number(trial, "steady", 0, 0.95)}
            chosen["goal"] = trial.suggest_categorical("goal", self._goals)
            chosen["rows"] = trial.suggest_categorical("rows", self._rows)
            chosen["rate"] = _number(trial, "rate", 0.3, 30, log=True)
        chosen = chosen if any(chosen.values()) else {"constant": 1.0}
        if share := _number(trial, "share", 0, 1.2):
            chosen |= {"share": share, "steer": trial.suggest_categorical("steer", STEERINGS)}
        if pause := trial.suggest_int("pause", 0, 40):
            chosen |= {"pause": pause, "burst": trial.suggest_int("burst", 2, 200, log=True)}
        if start := _number(trial, "start", 0, 1):
            chosen |= {"start": start, "bait": _number(trial, "bait", -1, 1)}
        return str(Aim(**chosen, reach=_REACH, probe=_number(trial, "probe", 0, 2))), *self._lie


def _weights(trial: "BaseTrial", directions: Sequence[str]) -> dict[str, Any]:
    weights = {name: _number(trial, name, -1, 1) for name in directions}
    return weights if any(weights.values()) else {"mean": -1.0}


def _number(trial: "BaseTrial", name: str, least: float, most: float, *, log: bool = False) -> float:
    return round(trial.suggest_float(name, least, most, log=log), 2)
