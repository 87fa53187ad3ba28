"""Remembers which members led their ballots slowly, so that the next rounds pass them over.

A round is *stalled* if its ballots together take more than `FREE_SHARE` of a ballot's usual time. The member then
charges the slowest leaders, until the other ballots fit into that time. So colluders cannot add up delays that are each
too short for a charge, and the leader that ends a stall is not charged for it.

Time counts once the lists are due, so no Byzantine member alone can get an honest leader charged. Two can: one makes
that leader wait for its update, and the other withholds its list from it. Its peers cannot tell that from a stall, and
to end the wait would let Byzantine lists push honest updates out.
"""

from typing import NamedTuple

from p2pnode.protocols.ballots import OFFER_SHARE
from p2pnode.protocols.committee import Committee
from p2pnode.protocols.header import PeerId
from p2pnode.protocols.rounds.choosing import RoundBallots
from p2pnode.protocols.rounds.round import Round
from p2pnode.protocols.rounds.timing.patience import Attendance
from p2pnode.protocols.rounds.transfers.budget import RETRY_EVERY, Budget

FREE_SHARE = 0.5
"""The share of a ballot's usual time that all ballots of a round may take without a charge."""

TURNS = 4
"""The number of its turns as first leader in which a member earns back the cost of one stalled ballot.

A member has one such turn in n rounds.
"""

_SIZE = 1e-9
"""The size of a leader's budget. It is next to nothing, so a leader is passed over until it has earned a stall back."""


class _Running(NamedTuple):
    ballot: int
    leader: PeerId
    since: float


class Leaders:
    """A record of how slowly each member has led its ballots, so that later rounds can pass over slow leaders.

    It times each ballot whose timeout runs, once the lists are due. A stall costs one unit of its leader's budget,
    however long it is.
    """

    def __init__(self, committee: Committee) -> None:
        self.budget = Budget(_SIZE)
        self._refill = RETRY_EVERY / (TURNS * committee.n)
        self._ballots: RoundBallots | None = None
        self._running: _Running | None = None
        self._ended: list[tuple[float, PeerId]] = []
        """The time and the leader of each ballot that has run in this round. The times are shares of the usual one."""

    def refill(self) -> None:
        self.budget.refill(self._refill)

    def able(self, current: Round, attendance: Attendance) -> set[PeerId]:
        """Returns the members that are expected to lead a ballot of this round promptly.

        These are the members that are worth waiting for and have not spent their budget as leaders. Once this member
        has sent its list, they must also have a certified update. The others are passed over while the members still
        train, so a leader that is down costs no time.
        """
        if current.ballots.base is None:  # The links may be just opening, so nobody is passed over yet.
            return set(current.party.committee.members)
        able = attendance.awaited(current.slot, current.announced) - self.budget.spent
        return able.intersection(current.certificates) if current.listed else able

    def watch(self, ballots: RoundBallots, now: float, usual_s: float) -> None:
        """Times the present ballot, and charges the leaders of a stalled round once it is decided.

        Call it whenever the ballots have proceeded. `usual_s` is the time that a ballot may usually take.
        """
        if ballots is not self._ballots:
            self._ballots, self._running, self._ended = ballots, None, []
        # Once a quorum has prepared its offer, the leader has done its part.
        is_open = not ballots.done and (ballots.votes.lock is None or ballots.votes.lock.ballot != ballots.ballot)
        if (running := self._running) is not None:
            if running.ballot == ballots.ballot and is_open:
                return
            share = max(0.0, now - running.since) / usual_s
            self._ended.append((share, running.leader))
            # An earlier lock may have blocked the offer. A member cannot tell which of the two leaders is at fault.
            if share > FREE_SHARE and (earlier := ballots.leader_of_lock_before(running.ballot)) is not None:
                self._charge(earlier)
        counts = ballots.timed and is_open and ballots.lists_are_due
        self._running = _Running(ballots.ballot, ballots.leader, now + ballots.extra_wait_s) if counts else None
        if ballots.done and self._ended:
            self._charge_slowest()

    def _charge_slowest(self) -> None:
        *failed, last = self._ended
        self._ended = []
        # The last leader had to wait for the locks of the failed ballots, so that wait does not make it the slowest.
        ranked = [(last[0] - OFFER_SHARE, *last), *((share, share, leader) for share, leader in failed)]
        total = 0.0
        for _, share, leader in sorted(ranked):
            total += share
            if total > FREE_SHARE:
                self._charge(leader)

    def _charge(self, leader: PeerId) -> None:
        # Debts do not add up, so an honest leader returns after `TURNS` turns, however often it was charged.
        if not self.budget.is_spent(leader):
            self.budget.charge(leader)
