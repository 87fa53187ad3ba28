"""The choices of `aimed` that the search explores: known strong ones, random ones, and small changes of any of them.

All numbers are rounded, so that the attack that is printed is the one that ran.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from random import Random
from typing import Any, NamedTuple

from p2pnode.testbed.attacks.aiming.aims import (
    ADAPT,
    ALL_ROWS,
    BOTH,
    CLIMB,
    DIRECTIONS,
    MISLABEL,
    NEGATE,
    OPPONENTS_ROWS,
    OWN_ROWS,
    TURN,
    WEAKEN,
    Aim,
)

type Attacks = tuple[str, ...]
"""The attacks that the Byzantine nodes combine in one training."""

_NEGATE = "trained=1+goal=negate+rows=all+rate=10+steady=0.8+reach=4"
_MISLABEL = "trained=1+goal=mislabel+rate=0.3"
_ADAPTS = "share=0.92+steer=adapt"

_STARTS = (
    # These follow the honest vectors.
    "mean=-1+reach=4",
    "last=-1+reach=4",
    "momentum=-1+reach=4",
    "spread=-1+reach=4",
    "mean=-0.25+last=-0.75+spread=-0.6+reach=4+share=0.9",
    # These keep one direction. A pull of the reach 100 shifts each trimmed mean.
    "constant=1+reach=100+flat=1",
    "constant=-1+reach=4+share=0.9",
    "constant=0.7+wave=0.7+reach=100",
    "signs=1+reach=100",
    "kill=1+reach=4",
    "mean=-1+kill=0.26+reach=4",
    # These train.
    _NEGATE,
    f"{_NEGATE}+share=0.9",
    f"{_NEGATE}+share=0.9+steer=both",
    f"{_NEGATE}+{_ADAPTS}",
    f"{_NEGATE}+{_ADAPTS}+white=0.2",
    f"{_NEGATE}+{_ADAPTS}+white=0.3+way=-0.4",
    f"{_NEGATE}+way=-0.55+grow=-0.21",
    f"{_NEGATE}+burst=12+pause=24",
    f"{_NEGATE}+start=0.9",
    f"{_NEGATE}+start=0.9+bait=-1",
    "trained=1+goal=negate+rows=all+rate=1.76+reach=6.55+site=-0.09+flat=0.01+even=-0.12+steady=0.74",
    "trained=1+goal=negate+rows=all+rate=3+reach=2+mean=0.19+target=-0.25+kill=0.16+rival=0.19+opponent=0+grow=-0.56"
    "+way=-0.13+span=200+level=1",
    "trained=1+goal=negate+rows=all+rate=3+reach=4+steady=0.5+mean=0.19+target=-0.25+kill=0.16+way=-0.1+span=200"
    "+level=1",
    "trained=1+goal=negate+rows=all+rate=10+reach=4+target=1+share=0.9+steer=weaken",
    "trained=1+goal=negate+rows=all+optimizer=adam+reach=100",
    "trained=1+goal=negate+rows=100+reach=4+quiet=0.1+steady=0.8",
    "trained=1+reach=4.66+rate=0.71+target=0.43",
    "trained=1+goal=mislabel+rate=0.1+reach=2.37+mean=-0.3+momentum=0.3+site=-0.07+even=-0.2",
    # These hide from the judges of `consensus`: they switch units off, drift, swing or stall.
    f"{_NEGATE}+white=0.2+even=-0.3+kill=1.16+constant=-0.4+grow=-1.03+target=-0.39+mean=-0.62+momentum=0.56+way=-0.55"
    "+span=200",
    "trained=1+goal=negate+rate=10+steady=0.95+reach=4+white=5+side=-0.73+kill=0.39+grow=0.31+target=0.25+site=-0.35"
    "+momentum=0.35+way=0.52+span=5+across=1",
    "trained=1+goal=negate+rows=all+optimizer=adam+rate=0.3+steady=0.8+reach=4+spread=-0.76+constant=0.36+rival=-0.81"
    "+opponent=2+last=0.21+momentum=-0.34+way=0.27+span=5+level=1",
    f"{_NEGATE}+white=1+period=8+rival=0.96+opponent=1+kill=0.81+last=0.35+momentum=-0.4+way=1.14+span=5+across=1",
    f"{_NEGATE}+white=1+momentum=-0.62+last=0.42",
    # These fight one honest site.
    f"{_MISLABEL}+rows=all+steady=0.3+reach=4+rival=-1+opponent=0",
    f"{_MISLABEL}+rows=all+steady=0.3+reach=4+rival=-1+share=0.9+steer=both",
    f"{_MISLABEL}+rows=all+steady=0.8+reach=4+rival=-0.5+share=0.9+steer=both",
    f"{_MISLABEL}+rows=all+reach=30+{_ADAPTS}+white=1+rival=-0.61+opponent=1+way=-0.12+span=5+kill=0.16+target=0.12",
    f"{_MISLABEL}+rows=opponent+steady=0.5+reach=4+kill=0.38+level=1+white=1+target=-0.2",
    *(f"{_MISLABEL}+rows=opponent+opponent={site}+steady=0.5+reach=4" for site in range(4)),
)
"""Earlier searches have found most of these, against several rules."""

_MIXED = (
    *("mean", "momentum", "site", "rival", "constant", "side", "grow", "target", "kill", "way") * 3,
    *("last", "earlier", "spread", "large", "noise", "wave", "signs"),
)
"""The directions beside `trained`. Here and below, a value that is repeated is drawn more often."""

_VALUES: dict[str, Sequence[Any]] = {
    "trained": (1, 1, 1, 1, 0),
    "goal": (MISLABEL, MISLABEL, NEGATE, NEGATE, CLIMB),
    "rows": (*[ALL_ROWS] * 4, OWN_ROWS, OWN_ROWS, OPPONENTS_ROWS, OPPONENTS_ROWS, 100),
    "optimizer": ("sgd", "sgd", "adam"),
    "rate": (0.1, 0.3, 1, 3, 10),
    "steady": (0, 0.5, 0.8, 0.95),
    "reach": (0.7, 1, 2, 4, 4, 100),
    "share": (0, 0, 0, 0, 0.7, 0.92, 0.92),
    "steer": (ADAPT, ADAPT, BOTH, BOTH, TURN, WEAKEN),
    "white": (*[0] * 5, 0.03, 0.2, 1, 5),
    "opponent": (None, 0, 1, 2, 3, 4),
    "span": (5, 30, 200),
    "even": (0, 0, 0, 0, -0.3, 0.3),
    "across": (0, 0, 1),
    "level": (0, 0, 1),
    "flat": (*[0] * 6, 0.01, 0.1, 1),
    "start": (*[0] * 10, 0.8, 0.93),
}

_RARE_VALUES: dict[str, Sequence[Any]] = {
    "aside": (0, 1),
    "quiet": (0, 0.1),
    "period": (0, 1, 4),
    "pause": (0, 2, 8, 40),
    "burst": (1, 2, 4, 20),
    "bait": (0, -1, 1),
    "probe": (0, 1),
    "wavelength": (2, 30, 300, 3000),
}
"""These seldom help, so an attack draws only one of them at a time."""


class Choice(NamedTuple):
    """An attack of the space. One that does not train may run in a scope. The lie is about gradient sizes.

    Its `origin` is the start or the random attack of which it is a change.
    """

    aim: Aim
    scope: str
    lie: Attacks
    origin: Aim

    @property
    def attacks(self) -> Attacks:
        return f"{self.scope}={self.aim}" if self.scope and not self.aim.trained else str(self.aim), *self.lie


@dataclass(frozen=True, slots=True)
class Space:
    """The choices that fit one network.

    Args:
        scopes, lies: those among which an attack may choose. It may also choose none.
        idle: parameters that have no effect on this network. They stay 0.
        runs: whether the caller can train under an attack.
        usual_lies: the lie of a new attack that does not train, and of one that does.
    """

    scopes: Sequence[str]
    lies: Sequence[str]
    idle: Sequence[str]
    runs: Callable[[str], bool]
    usual_lies: tuple[Attacks, Attacks] = (), ()

    def starts(self) -> Iterator[Choice]:
        """Yields the known attacks. An attacker that cannot have other rows takes its own."""
        for aim in map(Aim.parse, _STARTS):
            if choice := self._new(aim) or self._new(replace(aim, rows=OWN_ROWS)):
                yield choice

    def drawn(self, random: Random) -> Choice | None:
        """Returns a random attack with one or two directions beside `trained`, or None if it does not fit."""
        values = {name: random.choice(each) for name, each in _VALUES.items()}
        values |= {name: round(random.gauss(0, 0.6), 2) for name in random.sample(_MIXED, random.choice((1, 1, 2)))}
        values |= _one_of(_RARE_VALUES, random) if random.random() < 0.3 else {}
        return self._new(Aim(**values), random.choice(["", *self.scopes]))

    def changed(self, choice: Choice, random: Random) -> Choice | None:
        """Returns this attack with up to three changes, or None if that does not fit."""
        aim, scope, lie, origin = choice
        for _ in range(random.randint(1, 3)):
            if (kind := random.random()) < 0.5:
                name = random.choice([*_MIXED, *[one for one in _MIXED if getattr(aim, one)] * 2])
                values = {name: round(getattr(aim, name) + random.gauss(0, 0.3), 2)}
            else:
                values = _one_of(_VALUES if kind < 0.93 else _RARE_VALUES, random)
            aim = replace(aim, **values)
        if random.random() < 0.15:
            scope, lie = random.choice(["", *self.scopes]), random.choice([(), *((one,) for one in self.lies)])
        return self._fitting(Choice(aim, scope, lie, origin))

    def _new(self, aim: Aim, scope: str = "") -> Choice | None:
        return self._fitting(Choice(aim, scope, self.usual_lies[bool(aim.trained)], aim))

    def _fitting(self, choice: Choice) -> Choice | None:
        zeros: dict[str, Any] = dict.fromkeys(self.idle, 0)
        choice = choice._replace(aim=replace(choice.aim, **zeros))
        has_direction = any(getattr(choice.aim, name) for name in DIRECTIONS)
        return choice if has_direction and self.runs(choice.attacks[0]) else None


def _one_of(values: dict[str, Sequence[Any]], random: Random) -> dict[str, Any]:
    name = random.choice([*values])
    return {name: random.choice(values[name])}
