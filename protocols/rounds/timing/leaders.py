"""Remembers which members led their ballots slowly, so that the next rounds pass them over."""

from p2pnode.protocols.committee import Committee
from p2pnode.protocols.header import PeerId
from p2pnode.protocols.rounds.choosing import BALLOT_S, RoundBallots
from p2pnode.protocols.rounds.round import Round
from p2pnode.protocols.rounds.timing.patience import Attendance
from p2pnode.protocols.rounds.transfers.budget import RETRY_EVERY, Budget

FREE_SHARE = 0.5
"""A ballot costs its leader nothing if it ends within this share of `BALLOT_S`. One whole stall spends the budget."""

TURNS = 4
"""A leader earns one stall in so many of its turns. It has one in n rounds."""


class Leaders:
    """Times each ballot whose clock runs, and charges its leader."""

    def __init__(self, committee: Committee) -> None:
        self.budget = Budget(FREE_SHARE)
        self._refill = RETRY_EVERY / (TURNS * committee.n)
        self._running: tuple[RoundBallots, int, PeerId, float] | None = None
        """The ballot under way, its leader, and when it began."""

    def refill(self) -> None:
        self.budget.refill(self._refill)

    def able(self, current: Round, attendance: Attendance) -> set[PeerId]:
        """The others are passed over while the members still train, so a leader that is down costs no time."""
        if current.ballots.base is None:  # the links may be just opening
            return set(current.party.committee.members)
        able = attendance.awaited(current.slot, current.announced) - self.budget.spent
        return able.intersection(current.certificates) if current.listed else able

    def watch(self, ballots: RoundBallots, now: float) -> None:
        """Call this whenever the ballots have proceeded."""
        if self._running is not None:
            watched, ballot, leader, since = self._running
            if watched is ballots and ballot == ballots.ballot and not ballots.done:
                return
            if watched is ballots and (share := (now - since) / BALLOT_S) > FREE_SHARE:
                self.budget.charge(leader, min(1.0, share))
        self._running = (ballots, ballots.ballot, ballots.leader, now) if ballots.timed and not ballots.done else None
