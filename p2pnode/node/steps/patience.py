"""Waits a bounded time for slow and late members, once a slot has its quorum. Pure: the caller passes the time.

Without it, the data of the f slowest members may never count. For the protocols the wait is only another order of
arrival, so their guarantees hold. A Byzantine member costs at most the patience in each slot, and cannot make it grow.

A member that is down costs the patience once at most. The node does not wait for a member whose link was lost, or that
missed the last wait, until that member enters another step or connects.
"""

from dataclasses import replace

from p2pnode.node.steps.step_protocol import StepProtocol
from p2pnode.protocols.effects import Aggregate
from p2pnode.protocols.header import PeerId, Slot


class Patience:
    """Holds back the aggregates of one node."""

    def __init__(self, node: StepProtocol) -> None:
        self._node = node
        self._held: Aggregate | None = None
        self._absent: dict[PeerId, int] = {}
        """Members that are not awaited, with the step in which each was last seen."""

    @property
    def awaited(self) -> list[PeerId]:
        """The members that an aggregate is held back for."""
        node = self._node
        if self._held is None or self._held.gathered.slot != node.position or node.lag > 1:
            return []
        arrived = node.received_from(node.position)
        return [
            peer
            for peer in node.expected_peers
            if peer not in arrived and self._absent.get(peer) != node.latest_step(peer)
        ]

    def connected(self, peer: PeerId) -> None:
        self._absent.pop(peer, None)

    def lost(self, peer: PeerId) -> None:
        self._absent[peer] = self._node.latest_step(peer)

    def hold(self, job: Aggregate) -> bool:
        """Keep a job until `release`, if a member is worth waiting for: whether one is."""
        self._held = job if self._node.recipe.patience_s and not job.resynchronises else None
        if not self.awaited:
            self._held = None
        return self._held is not None

    def expire(self, slot: Slot) -> None:
        """The patience of this slot is over."""
        if slot == self._node.position:
            for peer in self.awaited:
                self.lost(peer)

    def release(self) -> Aggregate | None:
        """The job with all vectors that have arrived, once nobody is awaited."""
        if self._held is None or self.awaited:
            return None
        job, self._held = self._held, None
        if job.gathered.slot != self._node.position or self._node.finished:
            return None
        return replace(job, gathered=self._node.gathered(job.gathered.slot))
