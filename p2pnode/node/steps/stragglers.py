"""Finds stragglers: peers whose vector is late. Pure: the caller passes the time.

A late peer is reported, and its missing vector is requested again. A slot ends at no deadline; but after many, the node
may skip its step with the others (`p2pnode.node.steps.skipping`).
"""

from collections.abc import Collection

from p2pnode.node.delays import ENTERED_MAX, DelayEstimator, Straggler
from p2pnode.node.steps.skipping import DOUBT_S, SkipTimer
from p2pnode.node.steps.step_protocol import StepProtocol
from p2pnode.protocols.committee import honest_majority_quorum, one_honest_quorum
from p2pnode.protocols.header import Header, PeerId, Slot
from p2pnode.storage.vector_store import VectorStore

_RECENT_SLOTS = 4
"""Slots that are checked at each event. Older slots are checked when stragglers are."""

STALLED_DEADLINES = 5
"""A slot stalls after so many deadlines, and never before a fixed time."""


class StragglerDetector:
    """Finds the stragglers of one node.

    Args:
        node: the node's protocol.
        vectors: the vectors that have arrived.
        stalled_s: seconds without a quorum after which a slot stalls at the earliest.
    """

    def __init__(self, node: StepProtocol, vectors: VectorStore, stalled_s: float) -> None:
        self._node = node
        self._stalled_s = stalled_s
        self._waits: tuple[Slot, bool, int, int] | None = None
        """The slot that lacks a quorum, whether the node has proposed, the members there, and the missing ones."""
        self._skips = SkipTimer(node)
        self._waits_since = 0.0
        self._vectors = vectors
        self._delays_of_peers = DelayEstimator(node.party.me, node.exchanging(node.position.step))
        self._entered: Slot | None = None
        self._reported: set[PeerId] = set()
        self._requested: tuple[Slot, set[PeerId]] = (node.position, set())

    def note(self, now: float) -> None:
        """Record which vectors of recent slots have arrived."""
        self._note(_RECENT_SLOTS, now)
        self._skips.note(now)

    def deadline(self, slot: Slot) -> float:
        """The deadline in seconds for slots of this kind."""
        return self._delays_of_peers.deadline(slot)

    def late(self, banned: Collection[PeerId], now: float) -> tuple[Straggler, ...]:
        """The current stragglers, without banned peers."""
        if self._node.finished:
            return ()
        return tuple(one for one in self._delays_of_peers.late(now) if one.peer not in banned)

    def stalled(self, now: float) -> bool:
        """Whether the node lacks a quorum, and no member or vector has come for long. Call it at each look.

        The time doubles with each skip in vain. It begins again with each arrival, because more may be on their way.
        """
        node, missing = self._node, self._node.missing_peers
        waits = (node.position, node.resync_slot is None, node.members_here, len(missing)) if missing else None
        if waits != self._waits:
            self._waits, self._waits_since = waits, now
        return waits is not None and now - self._waits_since > self._stalls_after_s

    def gives_up_in(self, connected: Collection[PeerId], now: float) -> float:
        """Seconds until a stalled node skips steps, or stops waiting for its peers' model; 0 if it does so now."""
        node, seconds = self._node, self._stalls_after_s
        if (slot := node.resync_slot) is not None:
            committee = node.exchanging(slot.step)
            announced = sum(self._vectors.announced(peer, slot) for peer in committee.members)
            will_come = announced >= honest_majority_quorum(committee.f) or (node.age is not None and node.age.joins)
            if will_come and len(node.received_from(slot)) < one_honest_quorum(committee.f):
                seconds = max(seconds, DOUBT_S)
        elif node.skip_target > node.position.step:
            seconds = self._skips.wait_s(seconds, connected)
        return max(0.0, self._waits_since + seconds - now)

    @property
    def _stalls_after_s(self) -> float:
        usual = max(self._stalled_s, STALLED_DEADLINES * self.deadline(self._node.position))
        return usual * 2.0**self._node.skips + self._node.recipe.patience_s

    def new_stragglers(self, banned: Collection[PeerId], now: float) -> tuple[Straggler, ...]:
        """Peers that became late since the last call."""
        self._note(ENTERED_MAX, now)
        late = self.late(banned, now)
        new = tuple(one for one in late if one.peer not in self._reported)
        self._reported = {one.peer for one in late}
        return new

    def missing(self, connected: Collection[PeerId]) -> list[tuple[Header, tuple[PeerId, ...]]]:
        """Missing vectors of the current slot from known stragglers, each with the f+1 peers to request it from.

        At least one of the f+1 is honest. The straggler itself is not asked: it is already sending. Each vector is
        returned once per slot.
        """
        slot = self._node.position
        committee = self._node.exchanging(slot.step)
        if self._requested[0] != slot:
            self._requested = (slot, set())
        if not self._delays_of_peers.knows(slot):
            return []
        found = []
        for peer in sorted(self._reported.intersection(self._node.missing_peers) - self._requested[1]):
            header = self._vectors.awaited(peer, slot)
            if header is not None:
                self._requested[1].add(peer)
                others = [other for other in committee.receivers(peer) if other in connected]
                # Prefer peers that are not late, and spread the requests over them.
                others.sort(key=lambda other: (other in self._reported, (other - slot.step) % committee.n))
                found.append((header, tuple(others[: committee.ready_amplification_quorum])))
        return found

    def _note(self, slots: int, now: float) -> None:
        if self._node.position != self._entered and self._node.has_proposed:
            self._entered = self._node.position
            self._delays_of_peers.deal(self._node.exchanging(self._entered.step))
            self._delays_of_peers.enter(self._entered, now)
        for slot in self._delays_of_peers.recent(slots):
            self._delays_of_peers.record_arrivals(slot, self._node.received_from(slot), now)
