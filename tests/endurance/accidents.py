"""Draws the accidents of a long run from a seed."""

import random
from dataclasses import dataclass, replace
from typing import Literal, get_args

Kind = Literal["not finite", "SIGKILL", "SIGTERM", "absence", "length"]
KINDS: tuple[Kind, ...] = get_args(Kind)

*HONEST, ATTACKER = NAMES = tuple(f"node{index}" for index in range(5))
WITNESS = HONEST[0]
"""This node is never stopped, since a restart would hide the growth of its process."""

SPAN = 0.9
"""The accidents are spread over this share of the run. The rest is room for delays."""

ABSENCE = (0.01, 0.02)
"""The least and the most rounds of an absence, as shares of the run."""

LEAD, LONGEST = 0.2, 1.4
"""Each length reaches this share of the run beyond the next change, and is at most this multiple of the last one."""


@dataclass(frozen=True, slots=True)
class Accident:
    """Strikes `node` at round `at`, or as soon as the network has recovered from the accident before.

    Args:
        rounds: the duration of an absence, or the new length that the node proposes.
    """

    kind: Kind
    at: int
    node: str
    rounds: int = 0


def draw(seed: int, rounds: int, each: int) -> tuple[int, list[Accident]]:
    """Returns the run's first length, and `each` accidents of each kind. The last length is `rounds`.

    Each of `each` equal parts of the span has one accident of each kind, so the quarters of a run are comparable.
    """
    drawing, accidents = random.Random(seed), []
    for part in range(each):
        absence = max(1, round(rounds * drawing.uniform(*ABSENCE)))
        at, gap = SPAN * rounds * part / each, (SPAN * rounds / each - absence) / len(KINDS)
        for kind in drawing.sample(KINDS, len(KINDS)):
            node = drawing.choice(HONEST if kind in ("not finite", "length") else HONEST[1:])
            away = absence if kind == "absence" else 0
            accidents.append(Accident(kind, round(at + gap * drawing.uniform(0.25, 0.75)), node, away))
            at += gap + away
    length = rounds
    for place, accident in reversed(list(enumerate(accidents))):
        if accident.kind == "length":
            accidents[place] = replace(accident, rounds=length)
            earlier = range(accident.at + round(LEAD * rounds), round(LONGEST * rounds))
            length = drawing.choice([other for other in earlier if other != length])
    return length, accidents
