"""The rounds of a network, in their order. `Slot(step, kind)` names a round, and the state from which it starts."""

from collections.abc import Mapping
from dataclasses import dataclass
from math import comb

from p2pnode.protocols.header import Slot

OPENING = 0
"""The round before step 0, for common statistics of the data."""

TRAINING = 1
"""The round of a step."""

CLOSING = 2
"""The round after the last step, `Slot(steps, CLOSING)`. Further closing rounds have the next numbers."""

FINAL = 3
"""No round: `Slot(steps, FINAL)` names the last state, whose model a quorum signs. It moves behind further rounds."""

ROUND_MEMBERS_MAX = 128
"""Largest network with rounds. A leader's offer has n lists of n members, and must fit into a message."""

PATIENCE_FACTOR = 2
"""A growing patience is so many times what the first n−f updates took. A slow member trains for half of it."""


@dataclass(frozen=True, slots=True)
class Plan:
    """What all members know of their rounds beforehand.

    Args:
        first_step, steps: the network takes the steps from `first_step` to `steps` − 1.
        update_bytes: the length of an update, for each kind of round that the network has.
        state_bytes: the length of the common state.
        patience_s: seconds that a member with n−f updates waits for the others.
        patience_max_s: in long rounds the patience grows up to this, if it is larger.
        log_bytes: room for updates on this member's disk; None if only their number is bounded. Members may differ.
        collusion: t of secure aggregation, the members that together cannot read an update; 0 without masks.
        piece_bytes: the length of a piece of the sum; see `p2pnode.protocols.rounds.unmasking`.
        start_wait_s: the longest wait at this member's start; see `p2pnode.protocols.rounds.timing.loading`.
        first_wait_s: the longest wait before this member's first vote in a run, if it is longer.
    """

    first_step: int
    steps: int
    update_bytes: Mapping[int, int]
    state_bytes: int
    patience_s: float
    patience_max_s: float = 0.0
    log_bytes: int | None = None
    collusion: int = 0
    piece_bytes: int = 0
    start_wait_s: float = 0.0
    first_wait_s: float = 0.0

    def wait_at_start(self, position: Slot, *, voted: bool) -> float:
        """The longest wait for the others of a member that starts in this round, with or without votes on its disk."""
        if voted or position != self.first:
            return self.start_wait_s
        follows_a_change = self.first_step > 0
        return 0.0 if follows_a_change else max(self.start_wait_s, self.first_wait_s)

    def masks(self, slot: Slot) -> bool:
        """Whether the updates of this round are masked."""
        return self.collusion > 0 and slot.exchange == TRAINING

    def round_bytes(self, n: int) -> int:
        """What one of n members stores in a training round."""
        pieces = comb(n - 1, self.collusion - 1) if self.collusion else 0
        return n * self.update_bytes[TRAINING] + pieces * self.piece_bytes

    def patience(self, quorum_s: float) -> float:
        """The patience of a round in which n−f updates were trained, sent and certified in so many seconds.

        Honest members alone make that quorum. So while they all run, no Byzantine member can stretch it beyond the
        slowest one's time. Nothing carries over to the next round.
        """
        return max(self.patience_s, min(PATIENCE_FACTOR * quorum_s, self.patience_max_s))

    @property
    def first(self) -> Slot:
        """The first round of this network."""
        return Slot(0, OPENING) if OPENING in self.update_bytes and not self.first_step else self.at(self.first_step)

    @property
    def final(self) -> Slot:
        return Slot(self.steps, max(FINAL, max(self.update_bytes) + 1))

    def at(self, step: int) -> Slot:
        """The round that follows so many steps."""
        if step < self.steps and TRAINING in self.update_bytes:
            return Slot(step, TRAINING)
        return Slot(self.steps, CLOSING) if CLOSING in self.update_bytes else self.final

    def after(self, slot: Slot) -> Slot:
        """The round that follows this one."""
        if slot.exchange < CLOSING:
            return self.at(slot.step + (slot.exchange == TRAINING))
        return Slot(self.steps, slot.exchange + 1) if slot.exchange + 1 in self.update_bytes else self.final

    def is_closing(self, slot: Slot) -> bool:
        """Whether this is a round after the last step."""
        return CLOSING <= slot.exchange < self.final.exchange

    def has(self, slot: Slot) -> bool:
        """Whether the slot names a state of this network."""
        if slot.exchange > CLOSING and slot.exchange in self.update_bytes:
            return slot == Slot(self.steps, slot.exchange)
        return slot >= self.first and slot in (self.first, self.at(slot.step), self.final)
