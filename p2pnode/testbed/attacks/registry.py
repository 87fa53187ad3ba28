"""Names and parameters of the attacks that Byzantine nodes run in experiments. Honest nodes never import this package.

An attack is written `name` or `name=parameter`, or names the user's own code, `FILE.py:NAME` or `MODULE:NAME`. This
module needs no torch, so that the command line can check names at once.
"""

import math
from collections.abc import Callable, Collection, Container, Iterable
from dataclasses import dataclass
from difflib import get_close_matches
from typing import Any, Literal

from p2pnode.errors import ConfigError
from p2pnode.extensions.plugins import discover, distribution_of
from p2pnode.extensions.user_code import import_object, is_code_reference
from p2pnode.testbed.attacks.aiming.aims import AIMED, NAMED_AIMS, Aim

PLUGINS = "p2pnode.attacks"
"""Entry-point group of attacks from other distributions: each a callable `AttackContext` → (d,) tensor."""

ATTACKS: dict[str, str] = {
    "alie": "a little is enough: the honest mean minus z standard deviations, within the honest spread",
    "ipm": "inner product manipulation: the honest mean times −ε",
    "sign-flip": "the honest mean, negated",
    "fan": "colluders oppose the honest mean from different sides, so that they do not look like a group",
    "drift": "opposes the honest mean from far away, and always pulls to the same side",
    "min-max": "as far from the honest mean as it can be, while no honest vector is farther from it than from another",
    "min-sum": "as min-max, with the sum of the squared distances from the honest vectors in place of the largest",
    "fang": "Fang's attack: opposes the honest move in each coordinate, by as much as trimming or Krum lets pass",
    "rop": "relocated orthogonal perturbation: the last aggregate, plus a pull at a right angle to it",
    "sparse-alie": "alie with a large z in the 0.5 % most sensitive coordinates, and a small one in all others",
    "poisoned-fl": "PoisonedFL: always moves each weight to the same random side, and adapts its length to its success",
    AIMED: "mixes directions by weights, as in aimed=last=-1+spread=0.5+reach=2; an experiment can search them",
    **{name: summary for name, (_, summary) in NAMED_AIMS.items()},
    "sleeper": "makes an unused weight huge; in consensus, it then wakes that weight's unit of a hidden linear layer",
    "mimic": "copies one honest peer, so that its data outweigh the others'",
    "anti-elimination": "opposes the sum of the honest vectors that elimination keeps, just short enough to be kept",
    "dissensus": "sends each peer a vector that drives it away from the others",
    "strongest": "of several attacks on vectors, the one that moves the aggregate the farthest",
    "rotated": "runs an attack on vectors in the basis of rotated-trimmed-mean, as in rotated=fang",
    "first-layer": "runs an attack on vectors on the first layer alone, as in first-layer=drift",
    "last-layer": "runs an attack on vectors on the last layer alone, as in last-layer=ipm=10",
    "random": "Gaussian noise with a large standard deviation",
    "zero": "zero in each coordinate",
    "huge": "a huge finite number in each coordinate",
    "nan": "not a number in each coordinate",
    "inf": "infinity in each coordinate",
    "wrong-length": "its own vector with one extra coordinate, which the header declares or hides",
    "stale": "its own honest vector of some steps ago",
    "label-flip": "trains honestly on flipped labels: the first class for the last, and so on",
    "ascent": "learns from all samples that it can read, and sends the longest opposite update that passes the rule",
    "false-labels": "trains on the model's best wrong answers, and sends the longest update that passes the rule",
    "erase-class": "as false-labels, but only on the samples of one class, so that the model forgets it",
    "poison": "trains honestly on valid samples that were made to undo the others' training",
    "poison-orthogonal": "trains honestly on valid samples that turn its gradient at a right angle to the true one",
    "poison-alie": "trains honestly on valid samples that shift its gradient as alie does",
    "backdoor": "teaches the model that a trigger means the first class, and scales its update",
    "backdoor-centre": "as backdoor, with a chequered patch in the centre in place of a bright corner",
    "backdoor-blend": "as backdoor, with a faint random pattern over the whole sample",
    "backdoor-adaptive": "as backdoor-blend, with a pattern made to sway clean models, too, so that it keeps support",
    "false-alarms": "leave one out: honest in the main run; in each other one it erases a class that is rare there",
    "false-statistics": "reports far too large means and deviations for the common statistics, and false class counts",
    "silent": "sends nothing",
    "equivocate": "sends different vectors to different peers, and echoes all vectors of colluding nodes",
    "withhold": "sends its vector to some random peers only",
    "slow-drip": "sends its vector to one peer at a time, after honest nodes finished the step without it",
    "selective": "sends each message to some random peers only",
    "forge": "forges certificates, headers and votes, in its own name and in others'",
    "false-start": "says in each slot that it skips steps, as after a power cut",
    "replay": "repeats old messages of any slot and member",
    "censor": "consensus: as a leader, offers the updates without the first honest member's",
    "split": "consensus: as a leader, offers different updates to different peers, and votes for both",
    "stall": "consensus: as a leader, offers nothing, and never votes",
    "false-base": "consensus: its update names another state than the common one",
    "false-state": "consensus: vouches for a false state, and sends it to nodes that join or return",
    "ignore-requests": "consensus: never answers the requests of one honest member",
    "unfinished": "consensus: begins each transfer to one honest member, and sends no more of it in that round",
    "trickle": "consensus: sends its bytes to one honest member steadily, but slowly",
    "just-in-time": "consensus: proposes a valid update shortly before the peers' patience ends",
    "request-flood": "consensus: asks one honest member for the same bytes again and again, also on new links",
    "zero-steps": "consensus: its update claims that it took no local step",
    "scores-better": "consensus: claims that every common model is far better than the best one so far",
    "scores-worse": "consensus: claims that every common model is far worse than the best one so far",
    "scores-opposite": "consensus: claims that good common models are bad, and bad ones good",
    "sizes-zero": "gradient weighting: states tiny sizes, to make the honest updates grow and leave it more room",
    "sizes-huge": "gradient weighting: states huge sizes, to make the honest updates shrink",
    "sizes-mute": "gradient weighting: states huge sizes for the rows that one honest site knows best, else tiny ones",
    "sizes-scatter": "gradient weighting: states tiny sizes for the rows that one honest site knows best, else huge",
    "false-matrices": "Newton's method: states a false information matrix for the model, or that each step overshoots",
    "false-findings": "Newton's method: claims much evidence for an effect of each term in the study's estimates",
    "false-length": "secure aggregation: masks a far too long update, with a proof that convinces 2t honest members",
    "out-of-range": "secure aggregation: masks integers whose squares overflow, with such a proof",
    "false-seeds": "secure aggregation: gives some members false seeds, also when they ask for others' seeds",
    "false-piece": "secure aggregation: names and serves a false piece of the sum",
    "withhold-piece": "secure aggregation: names the true pieces of the sum, and never sends them",
    "two-sums": "secure aggregation: as a leader, offers two sets of updates; asks for all seeds and pieces",
    "no-noise": "shared noise: adds no share of the noise",
    "aimed-noise": "shared noise: aims its whole share along its false gradient, or against its honest one",
    "noise-spike": "shared noise: puts its whole share into one entry",
    "foresee-coin": "shared noise: predicts the coin before the decision, and turns its aimed noise back beforehand",
    "steer-coin": "shared noise: sends false, conflicting, early or no shares of the coin, and asks early for seeds",
}
"""Name of each attack → what a Byzantine node does."""

ON_SCORES = frozenset({"scores-better", "scores-worse", "scores-opposite"})

ON_SIZES = frozenset({"sizes-zero", "sizes-huge", "sizes-mute", "sizes-scatter"})
"""Attacks on gradient weighting."""

FALSE_MATRICES, FALSE_FINDINGS = "false-matrices", "false-findings"

ON_NEWTON = frozenset({FALSE_MATRICES, FALSE_FINDINGS})
"""Attacks on the sums that only Newton's method has."""

ON_NOISE = frozenset({"no-noise", "aimed-noise", "noise-spike", "foresee-coin", "steer-coin"})
"""Attacks on shared noise."""

ON_MASKS = ON_NOISE | {"false-length", "out-of-range", "false-seeds", "false-piece", "withhold-piece", "two-sums"}
"""Attacks on secure aggregation."""

ON_ROUNDS = frozenset(
    {"censor", "split", "stall", "false-base", "false-state", "zero-steps"}
    | {"ignore-requests", "unfinished", "trickle", "just-in-time", "request-flood"}
    | ON_SCORES
    | ON_SIZES
    | ON_NEWTON
    | ON_MASKS
)
"""Attacks on what only the recipe `consensus` has."""

ON_THE_PROTOCOL = ON_ROUNDS | frozenset(
    {"silent", "equivocate", "withhold", "slow-drip", "selective", "forge", "false-start", "replay"}
)
"""Attacks that do not change vectors or labels. They combine with those that do."""

PoisonTarget = Literal["ascent", "orthogonal", "alie"]

POISONS: dict[str, PoisonTarget] = {"poison": "ascent", "poison-orthogonal": "orthogonal", "poison-alie": "alie"}
"""Attacks by gradient inversion → the attack on gradients that each one imitates."""

ON_THE_DATA = frozenset({"label-flip", *POISONS, "false-statistics"})
"""Attacks on what a node trains on. The node itself may be honest."""

FALSE_ALARMS = "false-alarms"

ON_FALSE_LABELS = frozenset({"false-labels", "erase-class", FALSE_ALARMS})
"""Attacks that change both the node's labels and the length of its update."""

ASCENT, WITHHOLD = "ascent", "withhold"

BACKDOORS = ("backdoor", "backdoor-centre", "backdoor-blend", "backdoor-adaptive")
"""These attacks differ only in their triggers. They change both data and vectors, and have a success rate."""

ON_VECTORS = tuple(name for name in ATTACKS if name not in ON_THE_PROTOCOL | ON_THE_DATA)
"""These attacks compute false vectors. Some of them also change the data on which the node trains."""

ON_OWN_VECTORS = frozenset({"stale", "wrong-length", ASCENT, *ON_FALSE_LABELS, *BACKDOORS})
"""These attacks on vectors need the node's own vector, so the node must train. So does each `Attack` that `trains`."""

TO_EACH = frozenset({"dissensus"})
"""These attacks on vectors compute another one for each peer. A consistent broadcast delivers at most one of them."""

COMMON_VECTORS = frozenset({"alie", "ipm", "sign-flip", "min-max", "min-sum", "mimic", "anti-elimination", "drift"})
"""Under these attacks, colluders that see the same vectors send the same one, so one of them can compute it for all."""

INVALID_VECTORS = frozenset({"nan", "inf", "wrong-length"})
"""Every honest node refuses the vectors of these attacks."""

ALIASES: dict[str, str] = {
    "a-little-is-enough": "alie",
    "little": "alie",
    "empire": "ipm",
    "fall-of-empires": "ipm",
    "inner-product": "ipm",
    "inner-product-manipulation": "ipm",
    "signflip": "sign-flip",
    "sign-flipping": "sign-flip",
    "label-flipping": "label-flip",
    "gaussian": "random",
    "minmax": "min-max",
    "minsum": "min-sum",
    "local-model-poisoning": "fang",
    "sparse": "sparse-alie",
    "sharp": "undo",
    "poisonedfl": "poisoned-fl",
    "mpaf": "bad-model",
    "anti-cge": "anti-elimination",
    "anti-ce": "anti-elimination",
    "infinity": "inf",
    "selective-silence": "selective",
}
"""Names in the literature and in ByzFL → our name."""

WORST = "worst"
"""In an experiment, it stands for the attack on vectors that a search finds; see `aiming.worst`."""

SEARCH = "search"
"""Parameter: a line search finds the strongest factor against the rule in use."""

PAPER = "paper"
"""Parameter: the factor follows from n and f, as in the attack's paper."""

AUTO = "auto"
"""Parameter: the number follows from the length of the run."""


@dataclass(frozen=True, slots=True)
class Parameter:
    """The parameter of an attack: a finite number from `least` to `most`.

    Args:
        meaning: in words.
        default: if the user gives none.
        words: accepted in place of a number.
        whole: whether it must be a whole number ≥ 1.
        most: its upper bound, or None if it takes only the words.
        least: its lower bound.
    """

    meaning: str
    default: float | str
    words: tuple[str, ...] = ()
    whole: bool = False
    most: float | None = math.inf
    least: float = 0

    def read(self, text: str) -> float | str | None:
        """The number or word; None if the text is neither."""
        if text in self.words:
            return text
        try:
            number = float(text)
        except ValueError:
            return None
        if (
            self.most is None
            or not math.isfinite(number)
            or not self.least <= number <= self.most
            or (self.whole and (number < 1 or number != int(number)))
        ):
            return None
        return number

    def __str__(self) -> str:
        default = self.default if isinstance(self.default, str) else f"{self.default:g}"
        if self.most is None:
            return f"{' or '.join(self.words)} ({self.meaning}; default {default})"
        number = "a whole number from 1" if self.whole else "a number"
        number += "" if self.whole or self.least == -math.inf else f" from {self.least:g}"
        number += "" if self.most == math.inf else f" to {self.most:g}"
        return " or ".join([f"{number} ({self.meaning}; default {default})", *self.words])


PARAMETERS: dict[str, Parameter] = {
    "alie": Parameter("z, standard deviations; a negative z adds them", 1.5, (PAPER, SEARCH), least=-math.inf),
    "ipm": Parameter("ε", 0.1, (SEARCH,)),
    "fan": Parameter("how far apart: at 0 they are equal, at 1 orthogonal", 1, (SEARCH,), most=1000),
    **dict.fromkeys(("min-max", "min-sum"), Parameter("the perturbation", "std", ("std", "unit", "sign"), most=None)),
    "fang": Parameter("the rule at which it aims", "trimmed-mean", ("trimmed-mean", "krum"), most=None),
    "rop": Parameter("z, the length of the perturbation", 1, most=1e6),
    "sparse-alie": Parameter("z in the sensitive coordinates", 1.5, most=1e6),
    "poisoned-fl": Parameter("its first length, as a multiple of the model's last move", 8, most=1e6),
    ASCENT: Parameter("its optimizer: that of the task, or SGD", "task", ("task", "sgd"), most=None),
    "erase-class": Parameter("the class", 0),
    "mimic": Parameter("steps before it chooses the peer; auto: a sixth of all, up to 100", AUTO, (AUTO,), whole=True),
    "dissensus": Parameter("ε; at 1 a peer's mean stays where it is", 1.5),
    "random": Parameter("standard deviation", 200),
    "huge": Parameter("the number", 1e30),
    "sleeper": Parameter("the hidden layer, counted from the output", 1, ("wide", "early"), whole=True),
    "stale": Parameter("steps", 5, whole=True),
    **dict.fromkeys(POISONS, Parameter("the share of poisons among its samples", 1, most=1)),
    **dict.fromkeys(BACKDOORS, Parameter("the factor of its update", 5, most=1e6)),
    "false-statistics": Parameter("deviations by which it lies", 1000, most=1e12),
    FALSE_MATRICES: Parameter("the lie", "signal", ("signal", "step", "indefinite", "veto"), most=None),
    FALSE_FINDINGS: Parameter("standard errors beyond the honest estimate", 4, most=1e6),
    "equivocate": Parameter("the first step in which it does", 0),
    "trickle": Parameter("seconds that a transfer takes", 30, whole=True, most=3600),
    "just-in-time": Parameter("the share of the patience for which it waits", 0.9, most=1),
}
"""Defaults: `alie`, `ipm` and `random` as in the published code of ByzantineMomentum, ByzFL and MoNNA; `dissensus` as
in ClippedGossip's. ByzFL and MoNNA add the deviations of `alie`. ByzFL also takes the sample's deviation where we take
the population's, so with h honest vectors its attack is `alie=z` with z = −1.5·√(h/(h−1))."""

STRONGEST_OF = ("alie=search", "ipm=search", "sign-flip", "anti-elimination")
"""Default candidates of `strongest`."""

_COMPARABLE = ("alie", "ipm", "sign-flip", "mimic", "anti-elimination", "random", "zero", "huge")
"""Possible candidates of `strongest`: one finite vector for all peers, computed from others' vectors."""

SCOPES = {"rotated": "alie", "first-layer": "drift", "last-layer": "drift"}
"""These attacks run another one in a basis or on a layer. Each is listed with the one that it runs by default."""

_SCOPED: tuple[str, ...] = (*_COMPARABLE, "fan", "drift", "min-max", "min-sum", "fang", "rop", "sparse-alie", AIMED)
_SCOPED += ("poisoned-fl", *(name for name, (aim, _) in NAMED_AIMS.items() if not aim.trained))
"""These attacks can run in a scope. They need neither the attacker's own training, nor a vector for each peer."""


@dataclass(frozen=True, slots=True)
class Attack:
    """A parsed attack.

    Args:
        name: a key of `ATTACKS`, a plug-in's name, or a reference to user code.
        parameter: its value, given or default; None if it takes none.
        among: for `strongest`, the attacks to try; for one of `SCOPES`, the attack that it runs.
        aim: the parameters of `aimed`, or of an attack that is a choice of them.
    """

    name: str
    parameter: float | str | None = None
    among: tuple[Attack, ...] = ()
    aim: Aim | None = None

    @property
    def trains(self) -> bool:
        """Returns whether it is a choice of `aimed` for which the attacker trains in its own way."""
        return self.aim is not None and bool(self.aim.trained)


def parse(text: str) -> Attack:
    """Parse `name`, `name=parameter`, `strongest=one+other` or a reference to code, which does not run yet.

    Case does not matter, and `_` or a space can replace `-`.

    Raises:
        ConfigError: if the attack or its parameter is unknown.
    """
    if is_code_reference(text):
        return Attack(text.strip())
    given, equals, value = text.partition("=")
    name = _resolve(given)
    if name == "strongest":
        among = tuple(parse(one) for one in (value.split("+") if equals else STRONGEST_OF))
        if unfit := [one.name for one in among if one.name not in _COMPARABLE]:
            raise ConfigError(
                f"attack = {text!r}: strongest does not choose from {', '.join(unfit)}",
                remedy=f"join some of {', '.join(_COMPARABLE)} by +",
                code="attack.not-comparable",
            )
        return Attack(name, among=among)
    if name in SCOPES:
        inner = parse(value if equals else SCOPES[name])
        if inner.trains:
            raise ConfigError(
                f"attack = {text!r}: {name} cannot run an attack that trains",
                remedy=f"write {value} alone",
                code="attack.invalid-parameter",
            )
        if inner.name == name or inner.name not in (*_SCOPED, "rotated"):
            raise ConfigError(
                f"attack = {text!r}: {name} cannot run {inner.name}",
                remedy=f"choose one of {', '.join(_SCOPED)}",
                code="attack.invalid-parameter",
            )
        return Attack(name, among=(inner,))
    if name == AIMED:
        return Attack(name, aim=Aim.parse(value) if equals else NAMED_AIMS["mix"][0])
    parameter = PARAMETERS.get(name)
    if parameter is None:
        if equals:
            spelled = f", or change the parameters of {NAMED_AIMS[name][0]}" if name in NAMED_AIMS else ""
            raise ConfigError(
                f"attack = {text!r}: {name} takes no parameter",
                remedy=f"write {name} alone{spelled}",
                code="attack.unexpected-parameter",
            )
        return Attack(name, aim=NAMED_AIMS[name][0] if name in NAMED_AIMS else None)
    number = parameter.read(_key(value)) if equals else parameter.default
    if number is None:
        raise ConfigError(
            f"attack = {text!r}: {value!r} is no parameter of {name}",
            remedy=f"choose {parameter}",
            code="attack.invalid-parameter",
        )
    return Attack(name, number)


def check_attacks(names: Iterable[str]) -> None:
    """Check all names. This runs the user's own code, but loads no plug-in.

    Raises:
        ConfigError: if an attack is unknown, two attacks cancel each other, or the user's own code fails.
    """
    names = list(names)
    for name in names:
        attack = parse(name)
        if is_code_reference(attack.name):
            load_attack(attack.name)
    false_samples = {"label-flip", *POISONS, *ON_FALSE_LABELS, *BACKDOORS}
    if _first_among(names, {ASCENT}) and (other := _first_among(names, false_samples)):
        raise ConfigError(
            f"attack = {other!r}: ascent negates what the node learns, and so would undo the harm of its false samples",
            remedy="choose one of the two",
            code="attack.cancels-ascent",
        )
    training_among(names)


def training_among(names: Iterable[str]) -> Aim | None:
    """Returns the aim by which a node with these attacks trains, or None if none of them `trains`.

    Raises:
        ConfigError: if another attack needs the node to train in another way.
    """
    attacks = {name: parse(name) for name in names}
    aims = {name: attack.aim for name, attack in attacks.items() if attack.aim is not None and attack.trains}
    if not aims:
        return None
    first, aim = next(iter(aims.items()))
    unlike = (name for name in aims if aims[name].training != aim.training)
    if other := next(unlike, None) or _first_among(attacks, {"label-flip", *POISONS, *ON_OWN_VECTORS}):
        raise ConfigError(
            f"attack = {other!r}: {first} needs another training, and a node trains in only one way",
            remedy="choose one of the two",
            code="attack.several-trainings",
        )
    return aim


def poison_attack(target: PoisonTarget, share: float) -> str:
    """The attack that makes this share of a node's samples poisons, as `parse` reads it."""
    return next(f"{name}={share}" for name, imitated in POISONS.items() if imitated == target)


def backdoor_among(names: Iterable[str]) -> str | None:
    """Returns the one of `BACKDOORS` that is among these attacks, or None.

    Raises:
        ConfigError: if they have several triggers, which would have no common success rate.
    """
    given = {_key(name.partition("=")[0]) for name in names}
    found = [name for name in BACKDOORS if name in given]
    if len(found) > 1:
        raise ConfigError(
            f"attack = {found[1]!r}: {found[0]} has another trigger, and a node plants only one",
            remedy="choose one of them",
            code="attack.several-triggers",
        )
    return found[0] if found else None


_TARGETS: dict[str, tuple[Container[str], str, str]] = {
    "consensus": (
        ON_ROUNDS,
        "{recipe} trains without leaders and without a common state",
        "choose --recipe consensus, or another attack",
    ),
    "layers": (
        SCOPES,
        "an attacker in consensus knows neither layers nor a rotated basis",
        "choose --recipe trimmed, or another attack",
    ),
    "leave_one_out": (
        {FALSE_ALARMS},
        "only the runs that leave a site out raise alarms",
        "start a testnet with --leave-one-out, or choose another attack",
    ),
    "shared_noise": (ON_NOISE, "the sites share no noise", "add --shared-noise, or choose another attack"),
    "masks": (ON_MASKS, "no update is masked", "add --secure-aggregation, or choose another attack"),
    "newton": (
        ON_NEWTON,
        "the network does not fit by Newton's method",
        "train a linear model of tables with --newton in a testnet, or choose another attack",
    ),
    "estimates": (
        {FALSE_FINDINGS},
        "the network computes no estimates",
        "leave out --secure-aggregation, train on fewer columns, or choose another attack",
    ),
    "gradient_weighting": (
        ON_SIZES,
        "the sites state no gradient sizes",
        "train a script or a task of your own with Adam, and give --gradient-weighting, or --tensor-sizes with masks; "
        "or choose another attack",
    ),
}
"""Each feature of a network → the attacks that need it, and the cause and the remedy of `attack.needs-FEATURE`."""


def require_targets(names: Collection[str], recipe: str | None = None, **has: bool) -> None:
    """Checks that the network has what the attacks aim at. It checks only the features that the caller names.

    Args:
        has: whether the network has each of these features of `_TARGETS`.

    Raises:
        ConfigError: if an attack would do nothing.
    """
    if recipe is not None:
        has |= {"consensus": recipe == "consensus", "layers": recipe != "consensus"}
    assert has.keys() <= _TARGETS.keys()
    for feature, (kinds, cause, remedy) in _TARGETS.items():
        if not has.get(feature, True) and (name := _first_among(names, kinds)):
            code = f"attack.needs-{feature.replace('_', '-')}"
            raise ConfigError(f"attack = {name!r}: {cause.format(recipe=recipe)}", remedy=remedy, code=code)


def _first_among(names: Iterable[str], kinds: Container[str]) -> str | None:
    """Returns the first of these attacks that is of one of the kinds, as the user wrote it, or None."""
    return next((name for name in names if parse(name).name in kinds), None)


def load_attack(name: str) -> Callable[..., Any]:
    """Run the user's file, and return the attack that it defines.

    Raises:
        ConfigError: if the file fails, or defines no such function.
    """
    found: Callable[..., Any] = import_object(name, "attack")
    if not callable(found):
        raise ConfigError(
            f"attack = {name!r}: {found!r:.80} is no function",
            remedy="name a function of an AttackContext that returns a (d,) tensor",
            code="attack.not-callable",
        )
    return found


def known_attacks() -> dict[str, str]:
    """Name → description of all attacks, those of plug-ins included."""
    plugins = {name: f"a plug-in of {distribution_of(point)}" for name, point in discover(PLUGINS).items()}
    return plugins | ATTACKS


def _resolve(given: str) -> str:
    key = _key(given)
    name = ALIASES.get(key, key)
    if name in ATTACKS:
        return name
    if given.strip() in discover(PLUGINS):
        return given.strip()
    if key == WORST:
        raise ConfigError(
            f"attack = {given.strip()!r}: only an experiment can search for it",
            remedy="write it into the file of `p2pnode experiment`, and give the --attack that this prints",
            code="attack.needs-experiment",
        )
    known = known_attacks()
    near = get_close_matches(key, [*known, *ALIASES], n=1)
    hint = f"did you mean {near[0]!r}? " if near else ""
    plugins = "".join(f"; {name}, {known[name]}" for name in known if name not in ATTACKS)
    raise ConfigError(
        f"attack = {given.strip()!r}: no such attack",
        remedy=f"{hint}choose from {', '.join(ATTACKS)}{plugins}; or name your own code as FILE.py:NAME",
        code="attack.unknown",
    )


def _key(text: str) -> str:
    return text.strip().lower().replace("_", "-").replace(" ", "-")
