"""Finds stragglers: peers whose vector is late. Pure: the caller passes the time.

For each slot the node measures each peer's delay: the time from its own proposal until the peer's vector arrives, or 0
if it arrived earlier. The deadline is median + K·MAD of recent delays in slots of the same kind, because a trained
model takes longer than an aggregate. So the deadline adapts to the machines and the network.

Deadlines never affect safety. A late peer is reported, and its missing vector is requested again. No peer loses score
for it, and no signature depends on it. A slot ends at no deadline; but after many, the node may skip its step with the
others (`p2pnode.node.steps.skipping`).

f Byzantine members cannot move the deadline far. Each member has its own window of equal length, and adds at most one
delay per slot. A slot ends with n−f vectors, at least n−2f−1 of them from other honest members; the remaining honest
ones arrive later. So more than half of all delays are honest if n ≥ 3f+2, or if n = 3f+1 and every honest vector
arrives.
The median then lies between the least and the greatest honest delay, and the MAD is at most their difference:

    max(FLOOR_S, least) ≤ deadline ≤ max(FLOOR_S, greatest + K·(greatest − least)).

A member that never sends adds nothing to its window.
"""

from collections import deque
from collections.abc import Collection
from dataclasses import dataclass, field
from itertools import islice
from statistics import median
from typing import TypeAlias

from p2pnode.node.steps.skipping import DOUBT_S, SkipTimer
from p2pnode.node.steps.step_protocol import StepProtocol
from p2pnode.protocols.committee import Committee
from p2pnode.protocols.header import Header, PeerId, Slot
from p2pnode.storage.vector_store import VectorStore

_RECENT_SLOTS = 4
"""Slots that are checked at each event. Older slots are checked when stragglers are."""

K = 6.0
"""Deviations from the median that are normal: about four standard deviations, or one delay in ten thousand."""

FLOOR_S = 0.25
"""The shortest deadline. A slow disk flush or a busy machine takes as long, and requests would add to the load."""

FIRST_S = 1.0
"""The deadline until delays are measured."""

STALLED_DEADLINES = 5
"""A slot stalls after so many deadlines, and never before a fixed time."""

WINDOW = 16
"""Delays kept per member: enough to measure the spread, few enough to adapt to changes."""

ENTERED_MAX = 256
"""Slots whose late vectors are still recorded: more than most recipes retain."""

_Kind: TypeAlias = tuple[int, bool]
"""Exchange, and whether it is its first sub-round: both decide how long a member needs before it proposes."""


@dataclass(frozen=True, slots=True)
class Straggler:
    """A member whose vector is late.

    Args:
        peer: the member.
        slot: the first slot whose vector is missing.
        seconds: how long the node has waited for it.
        deadline: the deadline in seconds.
    """

    peer: PeerId
    slot: Slot
    seconds: float
    deadline: float


@dataclass(slots=True)
class _Entered:
    """When the node proposed in a slot, and whose vectors have arrived since."""

    at: float
    arrived: set[PeerId] = field(default_factory=set)


class DelayEstimator:
    """Measures the delays of all other members' vectors.

    Args:
        me: the member that measures.
        committee: the members that exchange vectors, until `deal`.
    """

    def __init__(self, me: PeerId, committee: Committee) -> None:
        self._me = me
        self._others: tuple[PeerId, ...] = ()
        self._learned_from = 0
        self._entered: dict[Slot, _Entered] = {}
        self._open: dict[Slot, None] = {}
        """Entered slots with missing vectors, in order."""
        self._oldest_missing: dict[PeerId, tuple[Slot, float]] = {}
        self._delays: dict[_Kind, dict[PeerId, deque[float]]] = {}
        self._deadlines: dict[_Kind, float] = {}
        self.deal(committee)

    def deal(self, committee: Committee) -> None:
        """Exchange vectors with these members from now on, and wait for no others."""
        others = committee.receivers(self._me)
        if others != self._others:
            self._others, self._learned_from = others, len(others) - committee.f
            self._oldest_missing = {peer: slot for peer, slot in self._oldest_missing.items() if peer in others}
            self._open.clear()

    def enter(self, slot: Slot, now: float) -> None:
        """Start waiting for the others' vectors of a slot: the node has proposed its own. Slots must come in order."""
        if slot in self._entered:
            return
        self._entered[slot] = _Entered(now)
        if self._others:
            self._open[slot] = None
        if len(self._entered) > ENTERED_MAX:
            first = next(iter(self._entered))
            del self._entered[first]
            self._open.pop(first, None)
        for peer in self._others:
            self._oldest_missing.setdefault(peer, (slot, now))

    def recent(self, count: int) -> list[Slot]:
        """The latest slots with missing vectors, newest first, at most `count`."""
        return list(islice(reversed(self._open), count))

    def record_arrivals(self, slot: Slot, members: Collection[PeerId], now: float) -> None:
        """Record that these members' vectors of an entered slot have arrived."""
        entered = self._entered[slot]
        for peer in self._others:
            if peer in members and peer not in entered.arrived:
                entered.arrived.add(peer)
                self._learn(slot, peer, now - entered.at)
                self._settle(slot, peer)
        if len(entered.arrived) == len(self._others):
            self._open.pop(slot, None)

    def deadline(self, slot: Slot) -> float:
        """The deadline in seconds for slots of this kind."""
        kind = _kind(slot)
        if kind not in self._deadlines:
            self._deadlines[kind] = self._learned(kind)
        return self._deadlines[kind]

    def knows(self, slot: Slot) -> bool:
        """Whether the deadline for slots of this kind is measured, not the initial one."""
        return self._known(_kind(slot))

    def late(self, now: float) -> tuple[Straggler, ...]:
        """Members whose earliest missing vector is past its deadline."""
        found = []
        for peer, (slot, at) in sorted(self._oldest_missing.items()):
            deadline = self.deadline(slot)
            if now - at > deadline:
                found.append(Straggler(peer, slot, now - at, deadline))
        return tuple(found)

    def _learn(self, slot: Slot, peer: PeerId, delay: float) -> None:
        kind = _kind(slot)
        windows = self._delays.setdefault(kind, {})
        windows[peer] = windows.pop(peer, deque(maxlen=WINDOW))
        windows[peer].append(delay)
        if len(windows) > len(self._others):  # of an earlier circle
            del windows[next(iter(windows))]
        self._deadlines.pop(kind, None)

    def _learned(self, kind: _Kind) -> float:
        if not self._known(kind):
            return FIRST_S
        delays = [delay for window in self._delays[kind].values() for delay in window]
        middle = median(delays)
        return max(FLOOR_S, middle + K * median(abs(delay - middle) for delay in delays))

    def _known(self, kind: _Kind) -> bool:
        """Whether enough members have delays that f Byzantine ones cannot decide the deadline."""
        return len(self._delays.get(kind, ())) >= max(1, self._learned_from)

    def _settle(self, slot: Slot, peer: PeerId) -> None:
        """Wait next for the member's vector of the first slot after this one; it may skip earlier slots."""
        missing_slot, _ = self._oldest_missing.get(peer, (slot, 0.0))
        if slot < missing_slot:
            return
        self._oldest_missing.pop(peer, None)
        next_slot = None
        for later in reversed(self._entered):  # the next slot is usually near the end
            if later <= slot:
                break
            next_slot = later
        if next_slot is not None:
            self._oldest_missing[peer] = (next_slot, self._entered[next_slot].at)


def _kind(slot: Slot) -> _Kind:
    return slot.exchange, slot.sub_round == 0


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
            will_come = announced > 2 * committee.f or (node.age is not None and node.age.joins)
            if will_come and len(node.received_from(slot)) <= committee.f:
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
