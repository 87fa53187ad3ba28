"""Draws a script from its seed."""

import math
import random
from dataclasses import dataclass, replace

from tests.oracle import looks, models, training, weights
from tests.oracle.feedback import feeds_back
from tests.oracle.parts import Dice, Part

FEEDING_EVERY = 4
"""One in so many seeds gives a script that feeds back."""

EMPTY_SHARE = 0.4
"""This share of the scripts draws a layer without elements, after all its other parts."""

COUNTS = ((models, (0, 1, 1, 2)), (training, (0, 1, 1, 2)), (looks, (0, 1, 1, 1, 2)), (weights, (0, 1, 1, 2, 3)))
"""How many parts a script draws from each module."""


@dataclass(frozen=True)
class Script:
    seed: int
    steps: int
    local_steps: int
    parts: tuple[Part, ...]
    device: str = "cpu"

    @property
    def rounds(self):
        return math.ceil(self.steps / self.local_steps)

    @property
    def names(self):
        return tuple(sorted(part.name for part in self.parts))

    def actions(self, slot):
        """(part's name, action) in their order."""
        found = [(part.name, action) for part in self.parts for action in part.actions if action.slot == slot]
        return sorted(found, key=lambda each: each[1].rank)

    def without(self, part):
        return replace(self, parts=tuple(each for each in self.parts if each is not part))


def draw(seed):
    chance = random.Random(seed)
    while True:
        script = _any_script(seed, chance)
        if script.parts and feeds_back(script) == (seed % FEEDING_EVERY == FEEDING_EVERY - 1):
            break
    if chance.random() < EMPTY_SHARE and all(map((empty := models.empty_layer(chance)).fits, script.parts)):
        return replace(script, parts=(*script.parts, empty))
    return script


def _any_script(seed, chance):
    local_steps = chance.choice((4, 6, 8, 10, 10, 12))
    steps = 36 // local_steps * local_steps - chance.choice((0, 0, 0, 1, 3))
    dice, chosen = Dice(chance, local_steps), {}
    for module, counts in COUNTS:
        for make in chance.choices(list(module.WEIGHTS), module.WEIGHTS.values(), k=chance.choice(counts)):
            part = make(dice)
            if all(part.fits(other) for other in chosen.values()):
                chosen[part.name if make in (looks.validation, models.attribute) else make] = part
    return Script(seed, steps, local_steps, tuple(chosen.values()))
