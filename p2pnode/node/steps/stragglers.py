"""Finds the stragglers, which are peers whose vectors are late, and notices when the node has stalled.

The node reports a straggler, and requests its vector from other peers. No deadline ends a slot. But a node that has
lacked a quorum for many deadlines has *stalled*, and may skip its step (`p2pnode.protocols.steps.skipping`). The module
reads no clock: the caller passes the time.
"""

from collections.abc import Collection

from p2pnode.node.delays import ENTERED_MAX, DelayEstimator, Straggler
from p2pnode.protocols.committee import honest_majority_quorum, one_honest_quorum
from p2pnode.protocols.header import Header, PeerId, Slot
from p2pnode.protocols.steps.patience import Patience
from p2pnode.protocols.steps.sequence import StepProtocol
from p2pnode.protocols.steps.skipping import DOUBT_S, SkipTimer
from p2pnode.storage.vector_store import VectorStore

_RECENT_SLOTS = 4
"""The number of slots whose arrivals are recorded after each batch. Older ones wait for the check for stragglers."""

STALLED_DEADLINES = 5
"""The number of deadlines that must pass without any arrival before a node counts as stalled."""


class StragglerDetector:
    """Watches how long one node waits for each peer, and for a quorum.

    Args:
        protocol: The node's part in the steps.
        vectors: The store of the vectors that have arrived.
        stalled_s: The shortest time without a quorum, in seconds, after which the node counts as stalled.
        patience: The node's wait for slow members. Its peers may wait as long, which is no stall.
    """

    def __init__(self, protocol: StepProtocol, vectors: VectorStore, stalled_s: float, patience: Patience) -> None:
        self._patience = patience
        self._protocol = protocol
        self._progress = protocol.progress
        self._stalled_s = stalled_s
        self._waits: tuple[Slot, bool, int, int] | None = None
        """The slot that lacks a quorum, whether the node has proposed, the members there, and the missing ones."""
        self._skip_timer = SkipTimer(protocol.skips)
        self._waits_since = 0.0
        self._vectors = vectors
        self._delays = DelayEstimator(protocol.party.me, self._progress.exchanging(protocol.position.step))
        self._entered: Slot | None = None
        self._reported: set[PeerId] = set()
        self._requested: tuple[Slot, set[PeerId]] = (protocol.position, set())

    def note(self, now: float) -> None:
        """Records which vectors of the recent slots have arrived. Call it after each batch of events."""
        self._note(_RECENT_SLOTS, now)
        self._skip_timer.note(now)

    def deadline(self, slot: Slot) -> float:
        """Returns the seconds after the node's own proposal at which a peer's vector is late in such a slot."""
        return self._delays.deadline(slot)

    def late(self, banned: Collection[PeerId], now: float) -> tuple[Straggler, ...]:
        """Returns the present stragglers, except for those that are banned."""
        if self._protocol.finished:
            return ()
        return tuple(one for one in self._delays.late(now) if one.peer not in banned)

    def stalled(self, now: float) -> bool:
        """Returns whether the node lacks a quorum, and no member or vector has come for long. Call it at each check.

        The time doubles with each skip in vain. It begins again with each arrival, because more may be on their way.
        """
        protocol, waits = self._protocol, None
        if missing := protocol.missing_peers:
            waits = protocol.position, protocol.resync.awaited_slot is None, self._progress.members_here, len(missing)
        if waits != self._waits:
            self._waits, self._waits_since = waits, now
        return waits is not None and now - self._waits_since > self._stalls_after_s

    def gives_up_in(self, connected: Collection[PeerId], now: float) -> float:
        """Returns the seconds until a stalled node skips, or stops waiting for its peers' models. It is 0 once due.

        A node with a stale model waits much longer if enough peers have announced theirs, or if it has no trained one.
        """
        protocol, seconds = self._protocol, self._stalls_after_s
        if (slot := protocol.resync.awaited_slot) is not None:
            committee, age = self._progress.exchanging(slot.step), protocol.resync.age
            announced = sum(self._vectors.announced(peer, slot) for peer in committee.members)
            will_come = announced >= honest_majority_quorum(committee.f) or (age is not None and age.joins)
            if will_come and len(protocol.agreements.received_from(slot)) < one_honest_quorum(committee.f):
                seconds = max(seconds, DOUBT_S)
        elif protocol.skips.target > protocol.position.step:
            seconds = self._skip_timer.wait_s(seconds, [peer for peer in protocol.expected_peers if peer in connected])
        return max(0.0, self._waits_since + seconds - now)

    @property
    def _stalls_after_s(self) -> float:
        usual = max(self._stalled_s, STALLED_DEADLINES * self.deadline(self._protocol.position))
        return usual * 2.0**self._protocol.skips.in_vain + self._patience.seconds

    def new_stragglers(self, banned: Collection[PeerId], now: float) -> tuple[Straggler, ...]:
        """Returns the peers that have become late since the last call."""
        self._note(ENTERED_MAX, now)
        late = self.late(banned, now)
        new = tuple(one for one in late if one.peer not in self._reported)
        self._reported = {one.peer for one in late}
        return new

    def missing(self, connected: Collection[PeerId]) -> list[tuple[Header, tuple[PeerId, ...]]]:
        """Returns the header of each straggler's missing vector in the present slot, with f+1 peers to request it from.

        At least one of the f+1 is honest. The straggler itself is not asked, because it is already sending. Each vector
        is returned once per slot.
        """
        slot = self._protocol.position
        committee = self._progress.exchanging(slot.step)
        if self._requested[0] != slot:
            self._requested = (slot, set())
        if not self._delays.knows(slot):
            return []
        found = []
        for peer in sorted(self._reported.intersection(self._protocol.missing_peers) - self._requested[1]):
            header = self._vectors.awaited(peer, slot)
            if header is not None:
                self._requested[1].add(peer)
                others = [other for other in committee.receivers(peer) if other in connected]
                # Prefer peers that are not late, and spread the requests over them.
                others.sort(key=lambda other: (other in self._reported, (other - slot.step) % committee.n))
                found.append((header, tuple(others[: one_honest_quorum(committee.f)])))
        return found

    def _note(self, slots: int, now: float) -> None:
        if self._protocol.position != self._entered and self._protocol.agreements.has_proposed(self._protocol.position):
            self._entered = self._protocol.position
            self._delays.set_members(self._progress.exchanging(self._entered.step))
            self._delays.enter(self._entered, now)
        for slot in self._delays.recent(slots):
            self._delays.record_arrivals(slot, self._protocol.agreements.received_from(slot), now)
