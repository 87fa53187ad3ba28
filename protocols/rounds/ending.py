"""Decides when a member's rounds are over: with a certified model, or with the move to the next network."""

from collections.abc import Set as AbstractSet

from p2pnode.protocols.committee import Committee
from p2pnode.protocols.header import Digest, PeerId, Slot
from p2pnode.protocols.rounds.effects import Wait
from p2pnode.protocols.rounds.peers import Vouches
from p2pnode.protocols.rounds.plan import Plan
from p2pnode.protocols.rounds.timing.waits import Waits

REMOVED_STAYS_S = 60.0
"""A removed member may be the only one with the decision, and its peers cannot ask it once it has gone. So it stays
until they have left, for so many seconds at most."""


class Ending:
    """What one member knows of the end of its network. Once removed, it waits `stuck_s` seconds for a quorum."""

    def __init__(self, committee: Committee, plan: Plan, vouches: Vouches, waits: Waits, stuck_s: float) -> None:
        self.step = plan.steps
        """The member proposes nothing from this step on."""
        self.decided = True
        """False while the members vote on a change, which may move that step."""
        self.removed = False
        self._committee = committee
        self._plan = plan
        self._vouches = vouches
        self._waits = waits
        self._stuck_s = stuck_s

    def is_reached(self, position: Slot) -> bool:
        """Whether this round may belong to the next network."""
        return self.step <= position.step and self.step < self._plan.steps

    def must_leave(self, connected: AbstractSet[PeerId]) -> bool:
        """Whether the member goes, with or without the last state: it follows others, or they have left it alone."""
        if self._vouches.handover.has_begun:
            return True
        if not self.removed or 1 + len(connected) >= self._committee.gather_quorum:
            self._waits.cancel(Wait.QUORUM)
            return False
        return self._waits.is_over(Wait.QUORUM, self._stuck_s)

    def may_hand_over(self, position: Slot, state: Digest) -> bool:
        """Whether this is the last state before a change, and enough members hold it."""
        handover = self._vouches.handover
        is_last = self.is_reached(position) or (position == self._plan.final and bool(handover.moved))
        return self.decided and is_last and handover.may_begin(self._holders(position, state))

    def has_waited(self, me: PeerId, position: Slot, state: Digest, connected: AbstractSet[PeerId]) -> bool:
        """Whether all peers hold that state, or the others have had their patience."""
        if me not in self._vouches.handover.next.staying:
            return self._waits.is_over(Wait.HANDOVER, REMOVED_STAYS_S)
        return self._holders(position, state) >= connected or self._waits.is_over(Wait.HANDOVER, self._plan.patience_s)

    def _holders(self, position: Slot, state: Digest) -> set[PeerId]:
        return self._vouches.holders(position, state) | self._vouches.handover.moved
