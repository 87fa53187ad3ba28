"""Decides when a member echoes the updates that it holds, so that one signature covers several of them.

Every member checks the echoes of n certificates in a round. With `BATCH_MAX` echoes under each signature, it checks an
eighth as many signatures, and waits less often for its disk.

An echo waits for a full batch only while further updates are awaited, and a member sends all echoes once it holds the
n−f updates that a round needs. For safety, this is only a delay. Byzantine members can keep updates from a member, so
its waits are short: one begins with its first update, and one when it holds n−2f. So many updates of any quorum are
honest, and reach every member. The last wait therefore ends within the peers' grace, and makes no honest member late.
"""

from p2pnode.protocols.header import BATCH_MAX
from p2pnode.protocols.rounds.effects import Wait
from p2pnode.protocols.rounds.plan import Plan
from p2pnode.protocols.rounds.round import Round
from p2pnode.protocols.rounds.timing.patience import Attendance
from p2pnode.protocols.rounds.timing.waits import Waits

HOLD_SHARE, HOLD_MAX_S = 0.25, 1.25
"""The length of the last wait: its share of `Plan.patience_s`, and its most seconds. The grace is twice as long."""

FIRST_ROUND_TRIPS = 2
"""The first wait is longer by so many round trips, for the sake of a busy machine. It ends when the last one begins."""


class EchoBatches:
    """The timing of one member's echoes in one round. `round_trip_s` is the usual delay of the prompt peers."""

    def __init__(self, plan: Plan, attendance: Attendance, waits: Waits, round_trip_s: float = 0.0) -> None:
        last_s = min(HOLD_SHARE * plan.patience_s, HOLD_MAX_S)
        self._seconds = {Wait.FIRST_ECHOES: last_s + FIRST_ROUND_TRIPS * round_trip_s, Wait.LATER_ECHOES: last_s}
        self._attendance = attendance
        self._waits = waits
        self._has_quorum = False

    def due(self, current: Round) -> int:
        """Returns how many of the round's updates that wait for their echo the member must echo now."""
        if self._has_quorum and not current.unechoed:
            return 0
        waiting, here, committee = len(current.unechoed), current.here, current.party.committee
        is_later = len(here) >= committee.honest_in_gather
        if not (waiting or is_later):
            return 0
        wait = Wait.LATER_ECHOES if is_later else Wait.FIRST_ECHOES
        has_waited = self._waits.is_over(wait, self._seconds[wait])
        had_quorum, self._has_quorum = self._has_quorum, len(here) >= committee.gather_quorum
        if not waiting or has_waited or current.listed or self._has_quorum != had_quorum:
            return waiting
        coming = current.lacking(self._attendance.awaited(current.slot, current.announced)) - here
        return waiting - waiting % BATCH_MAX if coming else waiting
