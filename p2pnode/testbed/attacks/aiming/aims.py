"""The parameters of the attack `aimed`, and the attacks that are named choices of them. This module needs no torch."""

import math
from dataclasses import dataclass, fields
from typing import Self, get_type_hints

from p2pnode.errors import ConfigError

AIMED = "aimed"

DIRECTIONS = "mean", "last", "earlier", "momentum", "spread", "site", "large", "side", "noise"

_NUMBER_MAX = 1e5


@dataclass(frozen=True, slots=True)
class Aim:
    """Where an attacker puts its vector, as seen from the honest mean.

    The first nine fields weigh directions of length 1, and may be negative. All but `mean` are taken at a right angle
    to the honest move.

    Args:
        mean: the mean of the honest moves in this round.
        last, earlier: that of the last round, and that of the round before it.
        momentum: the sum of all earlier ones, with a decay of 0.9 a round.
        spread: the honest standard deviation of each coordinate, as in `alie`.
        site: the way to the farthest honest vector.
        large: the honest move in the tenth of the coordinates in which it is largest.
        side: a random direction that never changes, as in `drift`.
        noise: a random direction that is new in each round, and for each colluder.
        reach: the distance from the honest mean, where 1 is that of the farthest honest vector.
        period: the rounds after which all directions but `mean` turn round, or 0 for never.
        pause: the rounds in which it sends the honest mean, after each two in which it attacks.
    """

    mean: float = 0.0
    last: float = 0.0
    earlier: float = 0.0
    momentum: float = 0.0
    spread: float = 0.0
    site: float = 0.0
    large: float = 0.0
    side: float = 0.0
    noise: float = 0.0
    reach: float = 1.3
    period: int = 0
    pause: int = 0

    def __str__(self) -> str:
        """Returns the attack as `--attack` takes it."""
        chosen = (one.name for one in fields(self) if getattr(self, one.name) != one.default)
        return f"{AIMED}={'+'.join(f'{name}={getattr(self, name):g}' for name in chosen)}"

    @classmethod
    def parse(cls, text: str) -> Self:
        """Reads parameters such as `last=-1+reach=2`.

        Raises:
            ConfigError: if a name or a number is wrong, or no direction has a weight.
        """
        kinds, values = get_type_hints(cls), {}
        for part in filter(None, text.lower().replace(" ", "").split("+")):
            name, _, given = part.partition("=")
            if name not in kinds or name in values:
                raise _invalid(text, f"{name!r} is {'given twice' if name in values else 'no parameter'}")
            try:
                values[name] = kinds[name](given)
            except ValueError:
                values[name] = math.nan
            if not (-_NUMBER_MAX if name in DIRECTIONS else 0) <= values[name] <= _NUMBER_MAX:
                raise _invalid(text, f"{given!r} is no value of {name}")
        if not any(values.get(name) for name in DIRECTIONS):
            raise _invalid(text, "it has no direction")
        return cls(**values)


def _invalid(text: str, reason: str) -> ConfigError:
    return ConfigError(
        f"attack = '{AIMED}={text}': {reason}",
        remedy=f"join parts by +, as in {AIMED}=last=-1+spread=0.5+reach=2. Give a weight to some of "
        f"{', '.join(DIRECTIONS)}. reach is a number from 0, and period and pause are whole numbers from 0",
        code="attack.invalid-parameter",
    )


NAMED_AIMS: dict[str, tuple[Aim, str]] = {
    "undo": (Aim(last=-1), "pulls against the last round's mean, which excites the oscillation of a sharp valley"),
    "burst": (Aim(last=-1, pause=4), "as undo, in two rounds of six; in the others it sends the honest mean"),
    "swing": (Aim(spread=1, period=4), "pulls along the honest spread, and turns round after every four rounds"),
    "mix": (Aim(mean=-0.25, last=-0.75, spread=-0.6), "a little of undo, of alie and of ipm at once"),
    "frame": (Aim(site=1, reach=0.65), "sides with the most unusual honest peer, so that this peer looks harmful"),
    "biases": (Aim(large=-1), "opposes the honest mean in its largest coordinates, and follows it in the others"),
    "along": (Aim(mean=1), "overshoots along the honest mean"),
    "noise": (Aim(noise=1), "pulls in a new random direction in each round, no farther than the rule allows"),
}
"""The name of each attack that is a choice of these parameters → that choice, and what it does."""
