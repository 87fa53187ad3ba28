"""Forecasts honest vectors, so that a Byzantine node can send a false one before they arrive."""

from collections.abc import Mapping

import numpy as np

from p2pnode.arrays.vectors import Vector
from p2pnode.protocols.header import PeerId, Slot


class Forecast:
    """What a Byzantine node remembers of earlier steps.

    Args:
        slices: r of the recipe. The step of the same slice was r steps ago.
    """

    def __init__(self, slices: int) -> None:
        self._slices, self._next_step = slices, 0
        self._outcomes: list[Vector] = []
        """Of the last steps, two for each slice."""
        self._honest: dict[Slot, dict[PeerId, Vector]] = {}

    def committed(self, outcome: Vector, step: int) -> None:
        """Remember the outcome of a step."""
        self._next_step = step + 1
        self._outcomes = [*self._outcomes[1 - 2 * self._slices :], outcome]

    def jumped(self) -> None:
        """Forget the outcomes after skipped steps: they are of other slices now."""
        if self._slices > 1:
            self._outcomes = []

    def keep(self, slot: Slot, honest: dict[PeerId, Vector]) -> None:
        """Remember the honest vectors of a slot, until the next step of its slice is over."""
        self._honest = {old: kept for old, kept in self._honest.items() if old.step >= slot.step - self._slices}
        self._honest[slot] = honest

    def kept(self, slot: Slot) -> dict[PeerId, Vector]:
        return self._honest.get(slot, {})

    def centre(self, step: int) -> Vector | None:
        """The last known model in this step's slice. Peers may be at this step before the node has ended the last."""
        age = self._slices - (step - self._next_step) % self._slices
        return self._outcomes[-age] if len(self._outcomes) >= age else None

    def moved(self, honest: Mapping[PeerId, Vector]) -> dict[PeerId, Vector]:
        """Honest vectors of the last step of this slice, moved as its outcome moved; empty if that is unknown."""
        if len(self._outcomes) < 2 * self._slices:
            return {}
        before, after = self._outcomes[0], self._outcomes[self._slices]
        with np.errstate(invalid="ignore"):  # an attack with infinity can spoil the attacker's own model
            return {member: vector + (after - before) for member, vector in honest.items()}
