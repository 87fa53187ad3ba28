"""The rounds of a network, in their order. `Slot(step, kind)` names a round, and the state from which it starts."""

from collections.abc import Mapping
from dataclasses import dataclass

from p2pnode.protocols.header import Slot

OPENING = 0
"""The round before step 0, for common statistics of the data."""

TRAINING = 1
"""The round of a step."""

CLOSING = 2
"""The round after the last step, `Slot(steps, CLOSING)`."""

FINAL = 3
"""No round: `Slot(steps, FINAL)` names the last state, whose model a quorum signs."""

ROUND_MEMBERS_MAX = 128
"""Largest network with rounds. A leader's offer has n lists of n members, and must fit into a message."""


@dataclass(frozen=True, slots=True)
class Plan:
    """What all members know of their rounds beforehand.

    Args:
        first_step, steps: the network takes the steps from `first_step` to `steps` − 1.
        update_bytes: the length of an update, for each kind of round that the network has.
        state_bytes: the length of the common state.
        patience_s: seconds that a member with n−f updates waits for the others.
    """

    first_step: int
    steps: int
    update_bytes: Mapping[int, int]
    state_bytes: int
    patience_s: float

    @property
    def first(self) -> Slot:
        """The first round of this network."""
        return Slot(0, OPENING) if OPENING in self.update_bytes and not self.first_step else self.at(self.first_step)

    @property
    def final(self) -> Slot:
        return Slot(self.steps, FINAL)

    def at(self, step: int) -> Slot:
        """The round that follows so many steps."""
        if step < self.steps and TRAINING in self.update_bytes:
            return Slot(step, TRAINING)
        return Slot(self.steps, CLOSING) if CLOSING in self.update_bytes else self.final

    def after(self, slot: Slot) -> Slot:
        """The round that follows this one."""
        return self.final if slot.exchange >= CLOSING else self.at(slot.step + (slot.exchange == TRAINING))

    def has(self, slot: Slot) -> bool:
        """Whether the slot names a state of this network."""
        return slot >= self.first and slot in (self.first, self.at(slot.step), self.final)
