"""Decides when a member echoes the updates that it holds, so that one signature covers several of them.

Every member checks the echoes of n certificates in a round. With `BATCH_MAX` echoes under each signature, it checks an
eighth as many signatures, and waits less often for its disk.

An echo waits only while the round would wait anyway. A round needs n−f updates, so the member sends all echoes once it
holds so many. Later echoes wait for a member that is still awaited, but only for half of the free wait for slow
members. So a Byzantine member that stays silent cannot make an honest one late. For safety, all this is only a delay.
"""

from p2pnode.protocols.header import BATCH_MAX
from p2pnode.protocols.rounds.effects import Wait
from p2pnode.protocols.rounds.plan import Plan
from p2pnode.protocols.rounds.round import Round
from p2pnode.protocols.rounds.timing.patience import Attendance, grace
from p2pnode.protocols.rounds.timing.waits import Waits


class EchoBatches:
    """The timing of one member's echoes in the round that it has entered at the time `entered`."""

    def __init__(self, plan: Plan, attendance: Attendance, waits: Waits, entered: float) -> None:
        self._plan = plan
        self._attendance = attendance
        self._waits = waits
        self._entered = entered
        self._until: float | None = None
        """The time until which echoes may wait for slow members. It is None until the member holds n−f updates."""

    def due(self, current: Round, now: float) -> int:
        """Returns how many of the round's updates that wait for their echo the member must echo now."""
        waiting, here = len(current.unechoed), current.here
        if self._until is None and len(here) >= current.party.committee.gather_quorum:
            self._until = now + grace(self._plan, now - self._entered) / 2
            return waiting
        if not waiting or current.listed:
            return waiting
        coming = current.lacking(self._attendance.awaited(current.slot, current.announced)) - here
        return waiting - waiting % BATCH_MAX if coming and not self._has_waited(now) else waiting

    def _has_waited(self, now: float) -> bool:
        if self._until is None:  # A member that lacks some links may never hold n−f updates.
            return self._waits.is_over(Wait.FIRST_ECHOES, self._plan.patience_s)
        return now >= self._until or self._waits.is_over(Wait.LATER_ECHOES, self._until - now)
