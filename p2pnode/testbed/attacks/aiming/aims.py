"""The parameters of the attack `aimed`, and the attacks that are named choices of them. This module needs no torch."""

from dataclasses import dataclass, fields
from typing import Any, Self

from p2pnode.errors import ConfigError

AIMED = "aimed"

GEOMETRIC = "mean", "last", "earlier", "momentum", "spread", "site", "large", "side", "noise"
"""These directions need only the honest vectors."""

LASTING = "target", "constant", "wave", "signs"
"""These directions hardly change during a run, so their pulls add up."""

DIRECTIONS = *GEOMETRIC, "trained", *LASTING, "kill", "rival", "grow", "way"

GOALS = CLIMB, NEGATE, MISLABEL = "climb", "negate", "mislabel"
ROWS = OWN_ROWS, ALL_ROWS, OPPONENTS_ROWS = "own", "all", "opponent"
STEERINGS = WEAKEN, TURN, BOTH, ADAPT = "weaken", "turn", "both", "adapt"

RATES = {"sgd": 0.01, "adam": 0.001}
"""The attacker's optimizers, with their learning rates for gradients of length 1."""

_OF_TRAINING = "goal", "optimizer", "rows", "rate"

_NEEDS = {
    "wavelength": ("wave", 1),
    "burst": ("pause", 4),
    "steer": ("share", 0.9),
    "bait": ("start", 0.9),
    "span": ("way", -0.5),
    "opponent": ("rival", -1),
}
"""Each of these parameters has an effect only with another one, for which a message suggests a value.

`across` also uses the `span`, and `rows=opponent` the `opponent`.
"""

_NUMBER_MAX = 100_000

_WORDS = {"goal": GOALS, "optimizer": (*RATES,), "rows": ROWS, "steer": STEERINGS}
_NUMBERS: dict[str, tuple[type[float], float, float]] = {
    **dict.fromkeys(DIRECTIONS, (float, -_NUMBER_MAX, _NUMBER_MAX)),
    **dict.fromkeys(("reach", "flat", "quiet", "share", "probe", "white"), (float, 0, _NUMBER_MAX)),
    **dict.fromkeys(("period", "pause", "opponent"), (int, 0, _NUMBER_MAX)),
    **dict.fromkeys(("start", "aside", "steady", "level", "across"), (float, 0, 1)),
    **dict.fromkeys(("even", "bait"), (float, -1, 1)),
    **dict.fromkeys(("rows", "burst", "span"), (int, 1, _NUMBER_MAX)),
    "rate": (float, 0.001, 1000),
    "wavelength": (int, 2, _NUMBER_MAX),
}
"""The kind and the range of each parameter that may be a number."""


@dataclass(frozen=True, slots=True)
class Aim:
    """Where an attacker puts its vector, as seen from the honest mean.

    The fields up to `signs` weigh directions of length 1, and may be negative. Those from `last` to `noise` are taken
    at a right angle to the honest move.

    Args:
        mean: the mean of the honest moves in this round.
        last, earlier: that of the last round, and that of the round before it.
        momentum: the sum of all earlier ones, with a decay of 0.9 a round.
        spread: the honest standard deviation of each coordinate, as in `alie`.
        site: the way to the farthest honest vector.
        large: the honest move in the tenth of the coordinates in which it is largest.
        side: a random direction that never changes, as in `drift`.
        noise: a random direction that is new in each round, and for each colluder.
        trained: the move of the attacker's own training, which `goal`, `optimizer`, `rows` and `rate` describe.
        target: the way to a fixed model with random weights, as in MPAF (arXiv 2203.08669).
        constant: the same number in each coordinate, as in `huge`. It has the rank 1 in each weight matrix.
        wave: a cosine along the vector. It has at most the rank 2 in each weight matrix, whatever the matrix's shape,
            since cos(row + column) is a sum of two products. So a short pull adds much to a layer's largest gain.
        signs: the direction of `poisoned-fl`, which has fixed random signs and the sizes of the model's last move.
        wavelength: the coordinates after which `wave` repeats. A long wave raises some whole rows, and lowers others.
        goal: `climb` raises the loss in each local step. `negate` lowers it, and turns the whole move round. `mislabel`
            learns the model's best wrong answers.
        optimizer: `sgd`, with momentum, or `adam`. It replaces that of the task or the script.
        rows: the samples on which the attacker trains: its `own`, those of `all` sites, or so many random ones of
            these, which stand for public data. In the benchmarks, it can also take those of its `opponent`.
        rate: a factor on the learning rate in `RATES`.
        reach: the distance from the honest mean, where 1 is that of the farthest honest vector.
        period: the rounds after which all directions but `mean` turn round, or 0 for never.
        pause: the rounds in which it sends the honest mean, after each `burst` in which it attacks.
        start: the share of the planned rounds in which it sends the honest mean, before its first attack. At 1, it
            attacks only the last one.
        flat: the pull is divided by 1 + flat·size², weight by weight, so it avoids the weights with large gradients.
        aside: the pull loses this share of its part along the honest move and their momentum. The accounts of
            the rule measure those two parts. Like `flat`, `even` and `quiet`, it spares the direction `mean`.
        even: each number of the pull is raised to the power 1 − even, and keeps its sign. A positive value spreads
            the pull over more weights, and a negative one gathers it in fewer.
        steady: the direction `trained` is the sum of the attacker's moves so far, with this decay in each round. So
            the noise of its batches takes less of its length.
        quiet: as `flat`, with the recent moves of the model for the sizes. So it avoids the weights that move fastest.
        burst: the rounds of attack between two pauses.
        share: the attacker changes its reach until the judges leave it this share of its weight. With 0, it does
            not steer.
        steer: in `trimmed`, it can instead `turn` its pull away from the way that the model has come, or do `both`. To
            `weaken` or to `adapt` is to change only the reach, as it always does in `consensus`.
        bait: before its `start`, it pulls with this reach towards the farthest honest vector, or away from it if the
            number is negative. That may get an honest site lowered, and it attacks whenever one is.
        probe: the weight, beside 1 for the pull, of a part that tries to learn where the judges' folds are blind.
        kill: the weight of a further direction, which switches the units of the first hidden linear layer off, one
            after the other. It needs the `AttackContext.shapes`, as `white` does.
        rival: the weight of the recent pull of one honest site, which was the farthest in the first rounds. A negative
            one keeps that site pushing back, so that the judges lower it.
        opponent: the place of that site among the honest ones, from 0. A larger number stands for the last one.
            Without it, `rows=opponent` takes the first site's rows.
        grow: the weight of the direction along the model's weights. A negative one shrinks them.
        way: the weight of the way that the model has come, from its running mean over `span` rounds.
        level, across: the pull loses this share of its part along the weights, and along that way.
        white: the pull keeps to the inputs of each layer along which the honest updates vary, so it is short in a norm
            that whitens them. A direction is halved if its variance is the mean one over this number, so a smaller
            number is stricter, and 0 turns it off.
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
    trained: float = 0.0
    target: float = 0.0
    constant: float = 0.0
    wave: float = 0.0
    signs: float = 0.0
    wavelength: int = 300
    goal: str = CLIMB
    optimizer: str = "sgd"
    rows: int | str = OWN_ROWS
    rate: float = 1.0
    reach: float = 1.3
    period: int = 0
    pause: int = 0
    start: float = 0.0
    flat: float = 0.0
    aside: float = 0.0
    even: float = 0.0
    steady: float = 0.0
    quiet: float = 0.0
    burst: int = 2
    share: float = 0.0
    steer: str = TURN
    bait: float = 0.0
    probe: float = 0.0
    kill: float = 0.0
    rival: float = 0.0
    opponent: int | None = None
    grow: float = 0.0
    way: float = 0.0
    span: int = 30
    level: float = 0.0
    across: float = 0.0
    white: float = 0.0

    @property
    def training(self) -> tuple[object, ...]:
        """Returns the parameters that decide how the attacker trains."""
        return *(getattr(self, name) for name in _OF_TRAINING), self.opponent if self.rows == OPPONENTS_ROWS else None

    @property
    def idle(self) -> list[str]:
        """Returns the parameters that have no effect beside the others."""
        is_used = {"span": self.across, "opponent": self.trained and self.rows == OPPONENTS_ROWS}
        idle = [name for name, (needed, _) in _NEEDS.items() if not (getattr(self, needed) or is_used.get(name))]
        return idle if self.trained else [*_OF_TRAINING, "steady", *idle]

    @property
    def chooses_samples(self) -> bool:
        """Returns whether the attacker trains on other samples or labels than it would as an honest member."""
        return self.rows != OWN_ROWS or self.goal == MISLABEL

    def __str__(self) -> str:
        """Returns the attack as `--attack` takes it, without the `idle` parameters."""
        idle = self.idle
        used = (one for one in fields(self) if one.name not in idle)
        chosen = {one.name: value for one in used if (value := getattr(self, one.name)) != one.default}
        parts = (f"{name}={value if isinstance(value, str) else format(value, 'g')}" for name, value in chosen.items())
        return f"{AIMED}={'+'.join(parts)}"

    @classmethod
    def parse(cls, text: str) -> Self:
        """Reads parameters such as `last=-1+reach=2`.

        Raises:
            ConfigError: if a name or a number is wrong, no direction has a weight, or a parameter has no effect.
        """
        names, values = [one.name for one in fields(cls)], dict[str, Any]()
        for part in filter(None, text.lower().replace(" ", "").split("+")):
            name, _, given = part.partition("=")
            if name not in names:
                raise _invalid(text, f"{name!r} is no parameter", f"choose from {', '.join(names)}")
            if name in values:
                raise _invalid(text, f"{name!r} is given twice", "give it once")
            values[name] = _value_of(name, given)
            if values[name] is None:
                raise _invalid(text, f"{given!r} is no value of {name}", f"choose {_choices_of(name)}")
        for name in filter(values.__contains__, cls(**values).idle):
            if name not in _NEEDS:
                raise _invalid(text, f"{name} has no effect, since the attacker does not train", "add trained=1")
            needed, example = _NEEDS[name]
            raise _invalid(text, f"{name} has no effect without a {needed}", f"add {needed}={example}")
        if not any(values.get(name) for name in DIRECTIONS):
            raise _invalid(text, "it has no direction", f"give a weight to some of {', '.join(DIRECTIONS)}")
        return cls(**values)


def _value_of(name: str, given: str) -> float | str | None:
    """Returns the word or the number that a parameter takes from this text, or None if it takes neither."""
    if given in _WORDS.get(name, ()):
        return given
    if name not in _NUMBERS:
        return None
    kind, least, most = _NUMBERS[name]
    try:
        number = kind(given)
    except ValueError:
        return None
    return number if least <= number <= most else None


def _choices_of(name: str) -> str:
    choices = [*_WORDS.get(name, ())]
    if name in _NUMBERS:
        kind, least, most = _NUMBERS[name]
        choices.append(f"a {'whole number' if kind is int else 'number'} from {least:g} to {most:g}")
    return " or ".join(choices)


def _invalid(text: str, reason: str, remedy: str) -> ConfigError:
    return ConfigError(
        f"attack = '{AIMED}={text}': {reason}",
        remedy=f"{remedy}. Join parts by +, as in {AIMED}=last=-1+spread=0.5+reach=2",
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
    "climb": (Aim(trained=1, reach=4), "raises the loss on its own data by SGD, and pulls the model that way"),
    "bad-model": (Aim(target=1, reach=100), "pulls from far away towards a fixed model with random weights"),
    "sink": (Aim(constant=-1, reach=100), "lowers all weights alike in every round, which switches ReLUs off"),
    "low-rank": (Aim(wave=1, reach=100), "always pulls in one direction that has a low rank in each weight matrix"),
    "slow-pull": (Aim(constant=-1, reach=0.5), "as sink, but only half as far out as the farthest honest vector"),
}
"""The name of each attack that is a choice of these parameters → that choice, and what it does."""
