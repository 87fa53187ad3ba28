"""Measures how long the peers' vectors take, and tells which are late. Pure: the caller passes the time.

For each slot the node measures each peer's delay: the time from its own proposal until the peer's vector arrives, or 0
if it arrived earlier. The deadline is median + K·MAD of recent delays in slots of the same kind, because a trained
model takes longer than an aggregate. So the deadline adapts to the machines and the network.

Deadlines never affect safety. No peer loses score for being late, and no signature depends on it.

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

from p2pnode.node.events import Log
from p2pnode.protocols.committee import Committee, all_but_faulty
from p2pnode.protocols.header import PeerId, Slot

K = 6.0
"""Deviations from the median that are normal: about four standard deviations, or one delay in ten thousand."""

FLOOR_S = 0.25
"""The shortest deadline. A slow disk flush or a busy machine takes as long, and requests would add to the load."""

FIRST_S = 1.0
"""The deadline until delays are measured."""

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

    @property
    def report(self) -> Log:
        slot = self.slot
        place = {"step": slot.step, "exchange": slot.exchange, "sub_round": slot.sub_round}
        times = {"seconds": round(self.seconds, 3), "deadline": round(self.deadline, 3)}
        return Log("late", place | times, self.peer)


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
            self._others, self._learned_from = others, all_but_faulty(len(others), committee.f)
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
