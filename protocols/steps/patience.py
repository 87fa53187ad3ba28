"""Waits a bounded time for slow and late members, once a slot has its quorum. The caller keeps the time.

Without it, the data of the f slowest members may never count. For the protocols the wait is only another order of
arrival, so their guarantees hold. A Byzantine member costs at most the patience in each slot, and cannot make it grow.

A member that is down costs the patience once at most. The node does not wait for a member whose link was lost, or that
missed the last wait, until that member enters another step or connects.
"""

from dataclasses import replace

from p2pnode.protocols.effects import Aggregate
from p2pnode.protocols.header import PeerId, Slot
from p2pnode.protocols.steps.sequence import StepProtocol


class Patience:
    """Holds back a node's request to aggregate, until the remaining vectors have arrived or the wait is over."""

    def __init__(self, protocol: StepProtocol) -> None:
        self._protocol = protocol
        self._held: Aggregate | None = None
        self._absent: dict[PeerId, int] = {}
        """The members that the node does not wait for, with the step in which each was last seen."""

    @property
    def awaited(self) -> list[PeerId]:
        """Returns the members for which a request is held back. A node that lags by several steps waits for none."""
        protocol, progress = self._protocol, self._protocol.progress
        if self._held is None or self._held.gathered.slot != progress.position or progress.lag > 1:
            return []
        arrived = protocol.agreements.received_from(progress.position)
        return [
            peer
            for peer in protocol.expected_peers
            if peer not in arrived and self._absent.get(peer) != progress.latest_steps[peer]
        ]

    def connected(self, peer: PeerId) -> None:
        """Makes the node wait for this peer again, because a link to it has opened."""
        self._absent.pop(peer, None)

    def lost(self, peer: PeerId) -> None:
        """Stops waiting for this peer until it connects again, or enters another step."""
        self._absent[peer] = self._protocol.progress.latest_steps[peer]

    def hold(self, job: Aggregate) -> bool:
        """Keeps a request until `release` if any member is worth waiting for, and returns whether it did so."""
        self._held = job if self._protocol.plan.patience_s and not job.resynchronises else None
        if not self.awaited:
            self._held = None
        return self._held is not None

    def expire(self, slot: Slot) -> None:
        """Ends the wait in this slot. The members that have missed it count as lost."""
        if slot == self._protocol.position:
            for peer in self.awaited:
                self.lost(peer)

    def release(self) -> Aggregate | None:
        """Returns the held request with all vectors that have arrived since, or None while a member is awaited."""
        if self._held is None or self.awaited:
            return None
        job, self._held = self._held, None
        if job.gathered.slot != self._protocol.position or self._protocol.finished:
            return None
        return replace(job, gathered=self._protocol.agreements.gathered(job.gathered.slot))
