"""Waits a bounded time for slow and late members, once a slot has its quorum. The caller keeps the time.

Without it, the data of the f slowest members may never count. For the protocols the wait is only another order of
arrival, so their guarantees hold whatever the clock does. `p2pnode.protocols.steps.pace` gives the length of a wait,
and `p2pnode.protocols.steps.attendance` the members that are worth one.

In its first slot, a node also waits for the members that have not connected yet. That *wait at the start* has its own
limit. It ends early once an honest peer has gone on, so a node that rejoins a running network does not hold it up.
"""

from dataclasses import replace
from math import inf

from p2pnode.protocols.effects import Aggregate
from p2pnode.protocols.header import PeerId, Slot
from p2pnode.protocols.steps.attendance import Attendance
from p2pnode.protocols.steps.download_lag import DownloadLag
from p2pnode.protocols.steps.pace import Pace
from p2pnode.protocols.steps.sequence import StepProtocol


class Patience:
    """Holds back a node's request to aggregate, until the remaining vectors have arrived or the wait is over.

    Args:
        protocol: The node's part in the steps.
        start_wait_s: The limit of the wait at the start, in seconds from the node's first quorum.

    Attributes:
        begins_at: The time at which the wait at the start ends at the latest, or None outside that wait.
        seconds: The limit of the latest other wait.
        pace: The measure of the node's steps, which gives that limit.
        downloads: The measure of its link, which lengthens the grace.
    """

    def __init__(self, protocol: StepProtocol, start_wait_s: float = 0.0) -> None:
        self.begins_at: float | None = None
        self.seconds = protocol.plan.patience_s
        self._protocol = protocol
        self.pace = Pace(protocol.plan)
        self.downloads = DownloadLag(protocol.progress)
        self._start_wait_s = start_wait_s
        self._first_slot = protocol.position if start_wait_s else Slot(0)
        self._held: Aggregate | None = None
        self._ends_at = inf
        """The time at which the earliest timer of the held request expires, apart from that of the start."""
        self._expired: Slot | None = None
        self._started: set[PeerId] = set()
        self._attendance = Attendance(protocol.progress)

    @property
    def awaited(self) -> list[PeerId]:
        """Returns the members for which a request is held back. A node that lags by several steps waits for none."""
        protocol, progress = self._protocol, self._protocol.progress
        if self._held is None or self._held.gathered.slot != progress.position:
            return []
        if self._expired == progress.position or progress.lag > 1 or protocol.finished:
            return []
        arrived = protocol.agreements.received_from(progress.position)
        return [peer for peer in protocol.expected_peers if peer not in arrived and self._attendance.is_awaited(peer)]

    @property
    def not_started(self) -> list[PeerId]:
        """Returns the members for which the node is in its wait at the start."""
        progress = self._protocol.progress
        if not self._start_wait_s or progress.position != self._first_slot or progress.lag or self._is_overtaken:
            return []
        if 0 < progress.position.step == progress.end.step - 1:  # No later slot would show that the peers have gone on.
            return []
        return [peer for peer in self.awaited if peer not in self._started]

    @property
    def _is_overtaken(self) -> bool:
        """A peer ends its step while it still uploads. So its word counts only once its own vector is here."""
        protocol = self._protocol
        return protocol.progress.is_overtaken_by(protocol.agreements.received_from(protocol.position))

    def connected(self, peer: PeerId) -> None:
        """Makes the node wait for this peer again, because a link to it has opened."""
        self._started.add(peer)
        self._attendance.connected(peer)

    def lost(self, peer: PeerId) -> None:
        """Stops waiting for this peer until it connects again, or enters another step."""
        self._attendance.lost(peer)

    def hold(self, job: Aggregate, now: float) -> bool:
        """Keeps a request until `release` if any member is worth waiting for, and returns whether it did so."""
        if job.resynchronises:
            self.pace.skip_training()
            return False
        self.seconds = self.pace.wait_after_quorum(job.gathered.slot, now)
        if job.gathered.slot == self._first_slot:
            self.seconds = self.pace.first_wait
        self._held, self._ends_at = job, inf
        if not (self.awaited if self.seconds else self.not_started):
            self._end_wait(job.gathered.slot)
        return self._held is not None

    def next_timer(self, now: float) -> float | None:
        """Returns the seconds after which the caller must call `expire`, if a wait has begun or become shorter."""
        if self.not_started:
            if self.begins_at is not None:
                return None
            self.begins_at = now + self._start_wait_s
            return self._start_wait_s
        self.begins_at = None
        if self._held is None:
            return None
        seconds = self.seconds
        if self._is_overtaken:  # The limit on the lag keeps one congested step from undoing the grace of later ones.
            seconds = min(seconds, self.pace.grace + min(self.downloads.seconds, seconds / 2))
        if now + seconds >= self._ends_at:
            return None
        self._ends_at = now + seconds
        return seconds

    def expire(self, slot: Slot) -> None:
        """Ends the wait in this slot. The members that have missed it count as lost, and none can reopen it."""
        if slot == self._protocol.position:
            for peer in self.awaited:
                self._attendance.missed(peer)
            self._expired = slot

    def release(self) -> Aggregate | None:
        """Returns the held request with all vectors that have arrived since, or None while a member is awaited."""
        if self._held is None or self.awaited:
            return None
        job = self._held
        self._end_wait(job.gathered.slot)
        if job.gathered.slot != self._protocol.position or self._protocol.finished:
            return None
        return replace(job, gathered=self._protocol.agreements.gathered(job.gathered.slot))

    def _end_wait(self, slot: Slot) -> None:
        self._held = None
        if slot == Slot(slot.step):
            self._attendance.counted(self._protocol.agreements.received_from(slot))
