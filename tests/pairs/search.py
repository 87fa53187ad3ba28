"""Puts the parts of the search together; `__main__` describes them."""

from itertools import product

from tests.pairs.creation import Creation
from tests.pairs.effects import IDLE, Effects
from tests.pairs.factors import factors_of, flag, write_inputs
from tests.pairs.runs import Testnets, pack, shrunk

PARTS = ("creation", "runs", "effects")


class Search:
    """Varies these factors in a folder of its own, and calls `tell` with each line of its progress."""

    def __init__(self, folder, commands, factors, tell=print):
        write_inputs(folder)
        self.factors, self.tell = factors, tell
        self.creation, self.testnets = Creation(folder), Testnets(folder, commands)
        self.effects = Effects(self.creation, self.testnets)
        self._failed = []

    @property
    def violations(self):
        """The shortest row of each fault."""
        found = sorted(self.creation.violations + self._failed + self.effects.violations, key=lambda one: -len(one.row))
        return sorted({one.about: one for one in found}.values(), key=lambda one: one.about)

    def run(self, parts, kinds, recipes, chance):
        if "creation" in parts:
            for kind, recipe in product(kinds, (None, *recipes)):
                pairs = sum(len(chosen) == 2 for chosen in self.creation.pairs(kind, recipe, self.factors))
                self.tell(f"{kind}, {recipe or 'default recipe'}: {pairs} pairs are accepted")
        if "runs" in parts:
            for kind in kinds:
                covered = []
                for recipe in recipes:
                    self.cover(kind, recipe, covered, chance)
        if "effects" in parts:
            for kind, factor in product(kinds, self.factors):
                turn = kind == "table"  # so both engines show each effect
                for recipe in (*recipes[turn:], *recipes[:turn]):
                    if effect := self.effects.check(kind, recipe, factor):
                        self.tell(f"{kind}, {recipe}, {flag(factor[0])} {factor[1]}: {effect}")
                        if effect != IDLE:
                            break

    def cover(self, kind, recipe, covered, chance):
        """Run each factor that the recipe accepts, and each pair that no row in `covered` has. Add these rows to it.

        After a failure, the other pairs of the row get new rows without the culprits.
        """
        left = {
            chosen: row
            for chosen, row in self.creation.pairs(kind, recipe, self.factors).items()
            if len(chosen) == 1 or not any(set(chosen) <= other.items() for other in covered)
        }
        culprits = []
        while left:
            row = pack(self.creation, left, culprits, chance)
            failure = self.testnets(row).failure
            self.tell(f"{kind}, {recipe}, {len(factors_of(row))} factors: {failure or 'finished'}")
            if failure:
                violation, kept = shrunk(self.creation, self.testnets, row, failure)
                self._failed.append(violation)
                self.tell(violation)
                culprits.append(set(kept))
                left = {chosen: one for chosen, one in left.items() if not culprits[-1] <= one.items()}
            else:
                covered.append(row)
                left = {chosen: one for chosen, one in left.items() if not set(chosen) <= row.items()}
