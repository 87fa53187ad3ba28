"""Defines the rounds of a network and their order.

`Slot(step, kind)` names a round, and also the state from which that round starts.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from math import comb

from p2pnode.protocols.header import Slot

OPENING = 0
"""The kind of the round before step 0, in which the members compute common statistics of their data.

An upgraded network begins with a round of this kind at any step; see `Plan.takes_over`.
"""

TRAINING = 1
"""The kind of the rounds in which members exchange updates of the model. Each step has one such round."""

CLOSING = 2
"""The kind of the first round after the last step, `Slot(steps, CLOSING)`.

Further such rounds have the next numbers.
"""

FINAL = 3
"""The kind in `Slot(steps, FINAL)`, which names no round but the last state, whose model a quorum signs.

If a network has several closing rounds, the last state takes the number after them; see `Plan.final`.
"""

ROUND_MEMBERS_MAX = 128
"""The largest number of members in a network with rounds.

A leader's offer has up to n lists of n members, and must fit into a message.
"""

PATIENCE_FACTOR = 2
"""The longest wait for slow members, as a multiple of the time that the round's first n−f updates took.

It applies between the limits `Plan.patience_s` and `Plan.patience_max_s`. A slow member trains for half of that wait.
"""


@dataclass(frozen=True, slots=True)
class Plan:
    """The schedule of a network's rounds, with their sizes and timeouts, which a member knows before they begin.

    Args:
        first_step: The first step of this network. It is above 0 if the network follows a change.
        steps: The step before which the network ends.
        update_bytes: The length of an update in bytes, for each kind of round that the network has.
        state_bytes: The length of the common state in bytes.
        patience_s: The seconds that a member with n−f updates waits for the remaining ones.
        patience_max_s: The seconds up to which that wait grows in long rounds, if this is larger than `patience_s`.
        log_bytes: The room for updates on this member's disk, or None if only their number is bounded. It may differ
            between members.
        collusion: The t of secure aggregation: so many members together cannot read an update. It is 0 without masks.
        piece_bytes: The length in bytes of one sum of masks; see `p2pnode.protocols.rounds.unmasking`.
        start_wait_s: The longest wait for peers, in seconds, when this member starts; see
            `p2pnode.protocols.rounds.timing.loading`.
        first_wait_s: The longest such wait before this member's first vote in a run, if it is longer than
            `start_wait_s`.
        takes_over: Whether the first round agrees on the state with which an upgraded run goes on. That state may be of
            any step, so the round that follows is the one that the worker reports.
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
    takes_over: bool = False

    def wait_at_start(self, position: Slot, *, voted: bool) -> float:
        """Returns the most seconds that a member waits for its peers to load when it starts in the round `position`.

        `voted` says whether its disk has votes.
        """
        resumes = voted or self.takes_over or position != self.first
        return start_wait(self.first_step, self.start_wait_s, self.first_wait_s, resumes=resumes)

    def masks(self, slot: Slot) -> bool:
        """Returns whether the updates of this round are masked, as those of training rounds are
        under secure aggregation.
        """
        return self.collusion > 0 and slot.exchange == TRAINING

    def round_bytes(self, n: int) -> int:
        """Returns the bytes that one of n members stores in a training round: all updates,
        and the fetched sums of masks.
        """
        pieces = comb(n - 1, self.collusion - 1) if self.collusion else 0
        return n * self.update_bytes[TRAINING] + pieces * self.piece_bytes

    def patience(self, quorum_s: float) -> float:
        """Returns the longest wait, in seconds, for the remaining updates of a round once n−f are certified.

        `quorum_s` is the time in which those n−f updates were trained, sent and certified. Honest members alone make
        that quorum. So while they all run, no Byzantine member can stretch it beyond the slowest one's time and
        the short wait of its echoes. Nothing carries over to the next round.
        """
        return max(self.patience_s, min(PATIENCE_FACTOR * quorum_s, self.patience_max_s))

    @property
    def first(self) -> Slot:
        """Returns the first round of this network."""
        opens = self.takes_over or (OPENING in self.update_bytes and not self.first_step)
        return Slot(self.first_step, OPENING) if opens else self.at(self.first_step)

    @property
    def final(self) -> Slot:
        """Returns the slot that names the network's last state, which follows all its rounds."""
        return Slot(self.steps, max(FINAL, max(self.update_bytes) + 1))

    def at(self, step: int) -> Slot:
        """Returns the round that comes after `step` completed steps: a training round,
        a closing round or the last state.
        """
        if step < self.steps and TRAINING in self.update_bytes:
            return Slot(step, TRAINING)
        return Slot(self.steps, CLOSING) if CLOSING in self.update_bytes else self.final

    def after(self, slot: Slot) -> Slot:
        """Returns the round that follows the round `slot`, or the slot of the last state if no round does."""
        if slot.exchange < CLOSING:
            return self.at(slot.step + (slot.exchange == TRAINING))
        return Slot(self.steps, slot.exchange + 1) if slot.exchange + 1 in self.update_bytes else self.final

    def is_closing(self, slot: Slot) -> bool:
        """Returns whether `slot` is one of the rounds that follow the last training step."""
        return CLOSING <= slot.exchange < self.final.exchange

    def has(self, slot: Slot) -> bool:
        """Returns whether `slot` names a round of this network, or its last state."""
        if slot.exchange > CLOSING and slot.exchange in self.update_bytes:
            return slot == Slot(self.steps, slot.exchange)
        return slot >= self.first and slot in (self.first, self.at(slot.step), self.final)


def start_wait(first_step: int, start_wait_s: float, first_wait_s: float, *, resumes: bool) -> float:
    """Returns the most seconds that a starting member of any recipe waits for its peers. The times are as in `Plan`.

    A member that `resumes` has already taken part in this network. One that begins a network after a change of the
    members does not wait, because its peers are running.
    """
    if resumes:
        return start_wait_s
    follows_a_change = first_step > 0
    return 0.0 if follows_a_change else max(start_wait_s, first_wait_s)
