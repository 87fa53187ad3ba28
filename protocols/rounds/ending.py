"""Decides when a member's rounds are over: with a certified model, or with the move to the next network."""

from collections.abc import Set as AbstractSet

from p2pnode.protocols.committee import Committee
from p2pnode.protocols.header import Digest, PeerId, Slot
from p2pnode.protocols.rounds.effects import Wait
from p2pnode.protocols.rounds.peers import Vouches
from p2pnode.protocols.rounds.plan import Plan
from p2pnode.protocols.rounds.timing.waits import Waits

REMOVED_STAYS_S = 60.0
"""The longest time, in seconds, that a removed member waits for its peers to leave for the next network.

It may be the only member that has the last round's decision, and its peers cannot ask it once it has gone.
"""


class Ending:
    """The rules that decide when one member leaves its network after a reconfiguration.

    A removed member that has lost its links to a quorum waits `stuck_s` seconds for them, and then leaves.
    """

    def __init__(self, committee: Committee, plan: Plan, vouches: Vouches, waits: Waits, stuck_s: float) -> None:
        self.step = plan.steps
        """The first step in which the member proposes no update: the end of the run, or the step of a change."""
        self.decided = True
        """True if `step` is final. It is false while the members vote on a change, which may move that step."""
        self.removed = False
        self._committee = committee
        self._plan = plan
        self._vouches = vouches
        self._waits = waits
        self._stuck_s = stuck_s

    def is_reached(self, position: Slot) -> bool:
        """Returns whether the round `position` may belong to the next network,
        because a change ends this one before.
        """
        return self.step <= position.step and self.step < self._plan.steps

    def must_leave(self, connected: AbstractSet[PeerId]) -> bool:
        """Returns whether the member must leave the network now, with or without its last state.

        It must if an honest member has left already, or if it was removed and has lacked links to a quorum for too
        long.
        """
        if self._vouches.handover.has_begun:
            return True
        if not self.removed or 1 + len(connected) >= self._committee.gather_quorum:
            self._waits.cancel(Wait.QUORUM)
            return False
        return self._waits.is_over(Wait.QUORUM, self._stuck_s)

    def may_hand_over(self, position: Slot, state: Digest) -> bool:
        """Returns whether `state` is the last one before a decided change,
        and enough of the staying members hold it.
        """
        handover = self._vouches.handover
        is_last = self.is_reached(position) or (position == self._plan.final and bool(handover.moved))
        return self.decided and is_last and handover.may_begin(self._holders(position, state))

    def has_waited(self, me: PeerId, position: Slot, state: Digest, connected: AbstractSet[PeerId]) -> bool:
        """Returns whether the member has waited long enough for its peers before it leaves with the last state.

        A member that stays waits until all connected peers hold the state or have left, but at most `Plan.patience_s`
        seconds. A removed member waits `REMOVED_STAYS_S`. The first call starts the timer.
        """
        if me not in self._vouches.handover.next.staying:
            return self._waits.is_over(Wait.HANDOVER, REMOVED_STAYS_S)
        return self._holders(position, state) >= connected or self._waits.is_over(Wait.HANDOVER, self._plan.patience_s)

    def _holders(self, position: Slot, state: Digest) -> set[PeerId]:
        return self._vouches.holders(position, state) | self._vouches.handover.moved
