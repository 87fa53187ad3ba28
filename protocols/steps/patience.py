"""Waits a bounded time for slow and late members, once a slot has its quorum. The caller keeps the time.

Without it, the data of the f slowest members may never count. For the protocols the wait is only another order of
arrival, so their guarantees hold whatever the clock does. `p2pnode.protocols.steps.pace` gives the length of a wait.

In its first slot, a node also waits for the members that have not connected yet. That *wait at the start* has its own
limit. It ends early once an honest peer has gone on, so a node that rejoins a running network does not hold it up.

A member that is down costs one wait at most. The node does not wait for a member whose link was lost, or that missed
the last wait, until that member enters another step or connects.
"""

from dataclasses import replace

from p2pnode.protocols.effects import Aggregate
from p2pnode.protocols.header import PeerId, Slot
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
    """

    def __init__(self, protocol: StepProtocol, start_wait_s: float = 0.0) -> None:
        self.begins_at: float | None = None
        self.seconds = protocol.plan.patience_s
        self._protocol = protocol
        self.pace = Pace(protocol.plan)
        self._start_wait_s = start_wait_s
        self._first_slot = protocol.position if start_wait_s else Slot(0)
        self._held: Aggregate | None = None
        self._needs_timer = False
        self._expired: Slot | None = None
        self._started: set[PeerId] = set()
        self._absent: dict[PeerId, int] = {}
        """The members that the node does not wait for, with the step in which each was last seen."""

    @property
    def awaited(self) -> list[PeerId]:
        """Returns the members for which a request is held back. A node that lags by several steps waits for none."""
        protocol, progress = self._protocol, self._protocol.progress
        if self._held is None or self._held.gathered.slot != progress.position:
            return []
        if self._expired == progress.position or progress.lag > 1 or protocol.finished:
            return []
        arrived = protocol.agreements.received_from(progress.position)
        return [
            peer
            for peer in protocol.expected_peers
            if peer not in arrived and self._absent.get(peer) != progress.latest_steps[peer]
        ]

    @property
    def not_started(self) -> list[PeerId]:
        """Returns the members for which the node is in its wait at the start."""
        progress = self._protocol.progress
        if not self._start_wait_s or progress.position != self._first_slot or progress.has_begun:
            return []
        if 0 < progress.position.step == progress.end.step - 1:  # No later slot would show that the peers have gone on.
            return []
        return [peer for peer in self.awaited if peer not in self._started]

    def connected(self, peer: PeerId) -> None:
        """Makes the node wait for this peer again, because a link to it has opened."""
        self._started.add(peer)
        self._absent.pop(peer, None)

    def lost(self, peer: PeerId) -> None:
        """Stops waiting for this peer until it connects again, or enters another step."""
        self._absent[peer] = self._protocol.progress.latest_steps[peer]

    def hold(self, job: Aggregate, now: float) -> bool:
        """Keeps a request until `release` if any member is worth waiting for, and returns whether it did so."""
        if job.resynchronises:
            return False
        self.seconds = self.pace.wait_after_quorum(job.gathered.slot, now)
        if job.gathered.slot == self._first_slot:
            self.seconds = self.pace.first_wait
        self._held, self._needs_timer = job, True
        if not (self.awaited if self.seconds else self.not_started):
            self._held = None
        return self._held is not None

    def next_timer(self, now: float) -> float | None:
        """Returns the seconds after which the caller must call `expire`, if a wait has just begun."""
        if self.not_started:
            if self.begins_at is not None:
                return None
            self.begins_at = now + self._start_wait_s
            return self._start_wait_s
        self.begins_at = None
        needed, self._needs_timer = self._needs_timer, False
        return self.seconds if needed and self._held is not None else None

    def expire(self, slot: Slot) -> None:
        """Ends the wait in this slot. The members that have missed it count as lost, and none can reopen it."""
        if slot == self._protocol.position:
            for peer in self.awaited:
                self.lost(peer)
            self._expired = slot

    def release(self, now: float) -> Aggregate | None:
        """Returns the held request with all vectors that have arrived since, or None while a member is awaited."""
        if self._held is None or self.awaited:
            return None
        job, self._held = self._held, None
        if job.gathered.slot == self._first_slot:
            self.pace.begin(now)
        if job.gathered.slot != self._protocol.position or self._protocol.finished:
            return None
        return replace(job, gathered=self._protocol.agreements.gathered(job.gathered.slot))
