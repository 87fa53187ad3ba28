"""Decides how long a member with n−f updates waits for the others, and when its own training must end.

The longest such wait is the *patience*, and it has two parts. The *grace* is free. It lasts about as long again as the
first n−f updates took, which is what a slow site needs if it cuts its training short. The rest is *overtime*, and is
charged to the late member's budget. A member that arrives within the grace pays nothing. So no others can spend its
budget, and its update counts whatever they do with theirs.

The unit of a budget is half the patience. In R rounds, f members together cost at most R graces, R waits of echoes (see
`p2pnode.protocols.rounds.timing.echoes`) and 2.5·f + R/8 such units.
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
"""The size of each member's budget for being late, in halves of a round's longest wait for slow members.

With it, a member is awaited for the whole wait twice in a row.
"""

MISSES_MAX = 3
"""The number of rounds in a row in which a member may be awaited in vain before its peers stop waiting for it.

They then wait for it only in one of `RETRY_EVERY` rounds, or while its budget allows.
"""

HURRY_MIN_S = 0.25
"""The delay behind the first n−f members, in seconds, below which a member does not count as slow.

Such a short delay only means that its machine was busy, so it does not cut its training short.
"""

_AIM = 0.95
"""The share of the free waiting time (the grace) after which a slow member aims to have its update certified."""


def grace(plan: Plan, quorum_s: float) -> float:
    """Returns the seconds that a member with n−f updates waits for a slow peer without charging that peer's budget.

    `quorum_s` is the time that those n−f updates took. The grace is as long again, plus half the shortest patience for
    the peer's last gradient and its upload. It never exceeds the round's longest wait.
    """
    return min(plan.patience(quorum_s), max(quorum_s, HURRY_MIN_S) + plan.patience_s / 2)


class Attendance:
    """A record of which members are connected, late or faulty, which decides whose updates are worth waiting for."""

    def __init__(self, me: PeerId) -> None:
        self.connected: set[PeerId] = set()
        self.starting: set[PeerId] = set()
        """The members that have not connected yet, while a new network still waits for them."""
        self.convicted: set[PeerId] = set()
        self.budget = Budget(OVERTIMES)
        self._me = me
        self._misses = Counter[PeerId]()
        self._undelivered = Counter[PeerId]()
        """The number of each member's missed rounds in which it had announced an update that did not come."""

    def awaited(self, slot: Slot, announced: Collection[PeerId] = ()) -> set[PeerId]:
        """Returns the members whose updates are worth waiting for in this round, this member included.

        They are the connected or starting members that have no proven equivocation. One that has missed `MISSES_MAX`
        rounds and spent its budget is left out, except in every `RETRY_EVERY`-th round. It is still awaited if it has
        `announced` an update, unless its announced updates often failed to come.
        """
        members = (self.connected | self.starting | {self._me}) - self.convicted
        if slot.step % RETRY_EVERY == 0 or not self._misses:
            return members
        coming = {one for one in announced if self._undelivered[one] < MISSES_MAX}
        return {
            one for one in members if one in coming or self._misses[one] < MISSES_MAX or not self.budget.is_spent(one)
        }

    def missed(self, members: Collection[PeerId], announced: Collection[PeerId] = ()) -> None:
        """Records that these members were awaited in vain in a round, and charges each whose budget is not yet spent.

        `announced` has the members that had announced an update in that round.
        """
        self._misses.update(members)
        self._undelivered.update(one for one in members if one in announced)
        for member in members:
            if not self.budget.is_spent(member):
                self.budget.charge(member)

    def came_late(self, member: PeerId, overtime: float) -> None:
        """Charges a member's budget with `overtime`: the extra wait that it caused, in halves of the longest wait.

        If that spends the budget, the member is treated like one that has missed `MISSES_MAX` rounds, because the free
        part of the wait is too short for it.
        """
        self.budget.charge(member, overtime)
        if self.budget.is_spent(member):
            self._misses[member] = self._undelivered[member] = MISSES_MAX

    def counted(self, members: Collection[PeerId]) -> None:
        """Clears the missed rounds of these members, whose updates count in a round and came within the free wait."""
        for member in members:
            del self._misses[member], self._undelivered[member]


@dataclass(slots=True)
class _Times:
    """The times that a member measures in one round, in seconds, and the peers that it waits for there."""

    entered: float
    behind_s: float = 0.0
    """The seconds by which the member entered this round late, because it still fetched updates of the round before."""
    quorum: float | None = None
    waiting: float | None = None
    trained: float | None = None
    """The time at which the member's training ended, or was told to end."""
    hurried: bool = False
    decided: float | None = None
    fetching_s: float = 0.0
    awaited: set[PeerId] = field(default_factory=set)
    waited: dict[PeerId, float] = field(default_factory=dict)
    """The seconds for which this member has waited for each slow member in this round."""
    given_up: set[PeerId] = field(default_factory=set)
    late: set[PeerId] = field(default_factory=set)


class Patience:
    """The timing of one member's rounds: how long it waits for slow peers, and when it cuts its own training short."""

    def __init__(self, plan: Plan, attendance: Attendance, waits: Waits) -> None:
        self._plan = plan
        self._attendance = attendance
        self._waits = waits
        self._times = _Times(0.0)
        self._quorum_s = 0.0
        """The seconds from entering a round to holding n−f certificates, in the latest round that got so far."""
        self._peers_s = 0.0
        """The seconds that the quorum took for peers that entered the round in time: `_quorum_s` plus `behind_s`."""
        self._overruns = deque([0.0, 0.0], RETRY_EVERY)
        """The seconds from the end of the member's training to its certificate, in its last slow rounds."""

    @property
    def late(self) -> set[PeerId]:
        """Returns the members whose updates did not come within the free part of this round's wait (the grace)."""
        return self._times.late

    @property
    def awaited(self) -> set[PeerId]:
        return self._times.awaited

    def enter(self, now: float) -> None:
        self._times = _Times(now, self._times.fetching_s)

    def has_quorum(self, now: float) -> None:
        """Records the time at which the member holds n−f certified updates.

        The wait for the remaining ones is computed from this time, so later waits do not lengthen it.
        """
        self._times.quorum, self._quorum_s = now, now - self._times.entered
        self._peers_s = self._quorum_s + self._times.behind_s

    def fetching(self, now: float) -> None:
        """Records how long the member has been fetching updates since its round was decided.

        It enters the next round later than its peers by that time.
        """
        times = self._times
        times.decided = now if times.decided is None else times.decided
        times.fetching_s = now - times.decided

    def is_over(self, current: Round, now: float) -> bool:
        """Returns whether the member should stop waiting for more updates in this round. It starts the timers it needs.

        It gives up on a peer after the free part of the wait if that peer's budget is spent, and otherwise after the
        whole wait.
        """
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
        """Charges each peer that took longer than the free part of the wait,
        once the round's wait for updates has ended.

        A peer is charged even if it has disconnected meanwhile.
        """
        times, grace_s, patience_s = self._times, grace(self._plan, self._quorum_s), self._plan.patience(self._quorum_s)
        overtimes = {one: min(seconds, patience_s) - grace_s for one, seconds in times.waited.items()}
        times.late = times.given_up | {one for one, seconds in overtimes.items() if seconds > 0}
        self._attendance.missed(times.given_up, current.announced)
        for member in times.late - times.given_up:
            self._attendance.came_late(member, overtimes[member] / (patience_s / 2))

    def must_hurry(self, slot: Slot, now: float) -> bool:
        """Returns whether this member should end its local training now, so that its update still counts in the round.

        Usually that is when it has taken twice as long as the first n−f members. If its last gradient and its upload
        then took too long for its peers' free wait, it ends earlier from the third time on. That may be before the
        quorum is complete, but not before a quarter of the quorum's time.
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
        """Records how long the member's own update took from the end of its training to its certificate.

        It keeps this time only for rounds in which the member was slow. `must_hurry` ends later trainings earlier by
        it.
        """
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
