"""Decides how long a member with n−f updates waits for the others, and when its own training must end.

The patience has two parts. The *grace* is free: about as long again as the quorum took, which is what a slow site needs
if it hurries. The rest is *overtime*, and comes from the late member's budget. A member that is in time for the grace
pays nothing, so no others can spend its budget, and it counts whatever they do with theirs.

A budget counts halves of the patience. In R rounds, f members together cost at most R graces and 2.5·f + R/8 halves.
"""

from collections import Counter, deque
from collections.abc import Collection
from dataclasses import dataclass, field

from p2pnode.protocols.header import PeerId, Slot
from p2pnode.protocols.rounds.effects import Wait
from p2pnode.protocols.rounds.plan import TRAINING, Plan
from p2pnode.protocols.rounds.round import Round
from p2pnode.protocols.rounds.timing.waits import Waits
from p2pnode.protocols.rounds.transfers.budget import RETRY_EVERY, Budget

OVERTIMES = 1.5
"""A member's budget. So it gets the whole patience twice in a row."""

MISSES_MAX = 3
"""A member that was awaited in vain so often in a row gets the grace only in one of `RETRY_EVERY` rounds."""

HURRY_MIN_S = 0.25
"""A member that is later than n−f others by less than this is not slow: its machine was busy."""

_AIM = 0.95
"""A slow member aims to be done after this share of the grace."""


def grace(plan: Plan, quorum_s: float) -> float:
    """The free part of the patience. Half the shortest patience is for the last gradient and the upload."""
    return min(plan.patience(quorum_s), max(quorum_s, HURRY_MIN_S) + plan.patience_s / 2)


class Attendance:
    """Decides which members are worth waiting for."""

    def __init__(self, me: PeerId) -> None:
        self.connected: set[PeerId] = set()
        self.starting: set[PeerId] = set()
        """Members that had no link yet, while the wait at the start lasts."""
        self.convicted: set[PeerId] = set()
        self.budget = Budget(OVERTIMES)
        self._me = me
        self._misses = Counter[PeerId]()
        self._undelivered = Counter[PeerId]()
        """Misses in which the member had announced an update."""

    def awaited(self, slot: Slot, announced: Collection[PeerId] = ()) -> set[PeerId]:
        """The members that get at least the grace in a round, this one included.

        The updates of `announced` are on their way, unless that was often untrue of their origin.
        """
        members = (self.connected | self.starting | {self._me}) - self.convicted
        if slot.step % RETRY_EVERY == 0 or not self._misses:
            return members
        coming = {one for one in announced if self._undelivered[one] < MISSES_MAX}
        return {
            one for one in members if one in coming or self._misses[one] < MISSES_MAX or not self.budget.is_spent(one)
        }

    def missed(self, members: Collection[PeerId], announced: Collection[PeerId] = ()) -> None:
        """These members were awaited in vain."""
        self._misses.update(members)
        self._undelivered.update(one for one in members if one in announced)
        for member in members:
            if not self.budget.is_spent(member):
                self.budget.charge(member)

    def came_late(self, member: PeerId, overtime: float) -> None:
        """The member needed this much of its budget. If it can afford no more, the grace would not do for it."""
        self.budget.charge(member, overtime)
        if self.budget.is_spent(member):
            self._misses[member] = self._undelivered[member] = MISSES_MAX

    def counted(self, members: Collection[PeerId]) -> None:
        """The updates of these members count, and cost no overtime."""
        for member in members:
            del self._misses[member], self._undelivered[member]


@dataclass(slots=True)
class _Times:
    """Of one round."""

    entered: float
    behind_s: float = 0.0
    """By so much the member entered late, because it still fetched updates of the round before."""
    quorum: float | None = None
    waiting: float | None = None
    trained: float | None = None
    """When the member's training ended, or was told to."""
    hurried: bool = False
    decided: float | None = None
    fetching_s: float = 0.0
    awaited: set[PeerId] = field(default_factory=set)
    waited: dict[PeerId, float] = field(default_factory=dict)
    """Seconds for each member."""
    given_up: set[PeerId] = field(default_factory=set)
    late: set[PeerId] = field(default_factory=set)


class Patience:
    """One member's wait for slow members, of which it may be one."""

    def __init__(self, plan: Plan, attendance: Attendance, waits: Waits) -> None:
        self._plan = plan
        self._attendance = attendance
        self._waits = waits
        self._times = _Times(0.0)
        self._quorum_s = 0.0
        """Of the present round once it has a quorum; until then, of the last one."""
        self._peers_s = 0.0
        """The same for the peers that entered the round in time."""
        self._overruns = deque([0.0, 0.0], RETRY_EVERY)
        """Seconds from the end of its training to its certificate, in the last rounds in which the member was slow."""

    @property
    def late(self) -> set[PeerId]:
        """The members for which the grace of this round was not enough."""
        return self._times.late

    @property
    def awaited(self) -> set[PeerId]:
        return self._times.awaited

    def enter(self, now: float) -> None:
        self._times = _Times(now, self._times.fetching_s)

    def has_quorum(self, now: float) -> None:
        """The member has n−f certificates. Later waits do not lengthen the patience."""
        self._times.quorum, self._quorum_s = now, now - self._times.entered
        self._peers_s = self._quorum_s + self._times.behind_s

    def fetching(self, now: float) -> None:
        """The round is decided, and the member has not yet applied it."""
        times = self._times
        times.decided = now if times.decided is None else times.decided
        times.fetching_s = now - times.decided

    def is_over(self, current: Round, now: float) -> bool:
        """Whether no member is worth a longer wait."""
        attendance, times = self._attendance, self._times
        lacking = current.lacking(attendance.awaited(current.slot, current.announced)) - times.given_up
        if times.waiting is not None:
            times.waited |= dict.fromkeys(times.awaited, now - times.waiting)
        elif lacking & attendance.starting:
            times.awaited = lacking
            return False
        else:
            times.waiting = now
        grace_s, patience_s = grace(self._plan, self._quorum_s), self._plan.patience(self._quorum_s)
        if lacking and self._waits.is_over(Wait.GRACE, grace_s):
            over = grace_s == patience_s or self._waits.is_over(Wait.PATIENCE, patience_s - grace_s)
            times.given_up |= {one for one in lacking if over or attendance.budget.is_spent(one)}
        times.awaited = lacking - times.given_up
        return not times.awaited

    def settle(self, current: Round) -> None:
        """The wait has ended. Charge those that took more than the grace, also if they then hung up."""
        times, grace_s, patience_s = self._times, grace(self._plan, self._quorum_s), self._plan.patience(self._quorum_s)
        overtimes = {one: min(seconds, patience_s) - grace_s for one, seconds in times.waited.items()}
        times.late = times.given_up | {one for one, seconds in overtimes.items() if seconds > 0}
        self._attendance.missed(times.given_up, current.announced)
        for member in times.late - times.given_up:
            self._attendance.came_late(member, overtimes[member] / (patience_s / 2))

    def must_hurry(self, slot: Slot, now: float) -> bool:
        """Whether the member's training should end now: when it has taken twice as long as the quorum.

        If its last gradient and its upload then took too long for the grace, it ends earlier from the third time on.
        That may be before the quorum, but not before a quarter of the quorum's time.
        """
        peers_s, times = self._peers_s, self._times
        overrun_s = sorted(self._overruns)[-2] if slot.exchange == TRAINING else 0.0
        spare_s = _AIM * grace(self._plan, peers_s) - overrun_s
        if times.quorum is not None:
            due = self._waits.is_over(Wait.OWN_UPDATE, min(self._usual_hurry_s, max(0.0, spare_s)))
        else:
            seconds = max(peers_s + spare_s - times.behind_s, peers_s / 4)
            due = spare_s < 0 and self._waits.is_over(Wait.HEAD_START, seconds)
        if due:
            self.trained(now)
            times.hurried = True
        return due

    def trained(self, now: float) -> None:
        if self._times.trained is None:
            self._times.trained = now

    def certified(self, slot: Slot, now: float) -> None:
        """The member has the certificate of its own update."""
        times = self._times
        if times.trained is None or slot.exchange != TRAINING:
            return
        overrun_s, times.trained = now - times.trained, None
        slow = times.hurried or (times.quorum is not None and now - times.quorum > self._usual_hurry_s)
        if slow and overrun_s <= self._plan.patience(self._quorum_s):
            self._overruns.append(overrun_s)

    @property
    def _usual_hurry_s(self) -> float:
        return min(max(self._quorum_s, HURRY_MIN_S), self._plan.patience(self._quorum_s) / 2)
