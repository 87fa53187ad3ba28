"""Remembers which members led their ballots slowly, so that the next rounds pass them over."""

from p2pnode.protocols.committee import Committee
from p2pnode.protocols.header import PeerId
from p2pnode.protocols.rounds.choosing import RoundBallots
from p2pnode.protocols.rounds.round import Round
from p2pnode.protocols.rounds.timing.patience import Attendance
from p2pnode.protocols.rounds.transfers.budget import RETRY_EVERY, Budget

FREE_SHARE = 0.5
"""The share of a ballot's usual time within which the ballot must end for its leader not to be charged.

It is also the size of a leader's budget, so one stall for the whole timeout spends the budget.
"""

TURNS = 4
"""The number of its turns as first leader in which a member earns back the cost of one stalled ballot.

A member has one such turn in n rounds.
"""


class Leaders:
    """A record of how slowly each member has led its ballots, so that later rounds can pass over slow leaders.

    It times each ballot whose timeout runs, and charges a slow one to its leader's budget.
    """

    def __init__(self, committee: Committee) -> None:
        self.budget = Budget(FREE_SHARE)
        self._refill = RETRY_EVERY / (TURNS * committee.n)
        self._running: tuple[RoundBallots, int, PeerId, float] | None = None
        """The ballot that is being timed: its round's ballots, its number, its leader, and the time of its start."""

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
        """Times the present ballot, and charges the leader of one that has just ended slowly.

        Call it whenever the ballots have proceeded. `usual_s` is the time that a ballot may usually take.
        """
        # Once a quorum has prepared its offer, the leader has done its part.
        is_open = not ballots.done and (ballots.votes.lock is None or ballots.votes.lock.ballot != ballots.ballot)
        if self._running is not None:
            watched, ballot, leader, since = self._running
            if watched is ballots and ballot == ballots.ballot and is_open:
                return
            if watched is ballots and (share := (now - since) / usual_s) > FREE_SHARE:
                self.budget.charge(leader, min(1.0, share))
        self._running = (ballots, ballots.ballot, ballots.leader, now) if ballots.timed and is_open else None
