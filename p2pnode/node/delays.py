"""Measures how long the peers' vectors take to arrive, and decides which peers the status and the log call late.

In `consensus`, that is all that this module decides. `p2pnode.protocols.rounds.timing.patience` decides which peers a
round waits for, and how long. The asynchronous recipes also use this module's deadline to time their requests for
missing vectors, and to limit how long they hold back echoes. The module reads no clock: the caller passes the time.

A peer's *delay* in a slot is the time from the node's own proposal until the peer's vector arrives. It is 0 if the
vector arrived earlier. The *deadline* is median + K·MAD of the recent delays, where MAD is their median absolute
deviation. So the deadline adapts to the machines and the network. Each kind of slot has its own deadline, because a
trained model takes longer than an aggregate.

Deadlines never affect safety. Being late never raises a peer's fault score, and no signature depends on it.

The f Byzantine members cannot move the deadline far. Each member has its own window of delays, of equal length, and
adds at most one delay per slot. A slot ends with n−f vectors, at least n−2f−1 of them from other honest members; the
remaining honest vectors arrive later. So more than half of all delays are honest if n ≥ 3f+2, or if n = 3f+1 and every
honest vector arrives. The median then lies between the least and the greatest honest delay, and the MAD is at most
their difference:

    max(FLOOR_S, least) ≤ deadline ≤ max(FLOOR_S, greatest + K·(greatest − least)).

A member that never sends adds nothing to its window.
"""

from collections import deque
from collections.abc import Collection
from dataclasses import dataclass, field
from itertools import islice
from statistics import median

from p2pnode.node.events import Log
from p2pnode.protocols.committee import Committee, all_but_faulty
from p2pnode.protocols.header import PeerId, Slot

K = 6.0
"""The number of median absolute deviations by which a peer's delay may exceed the median before the peer is late.

That is about four standard deviations, which fewer than one normally distributed delay in ten thousand exceeds.
"""

FLOOR_S = 0.25
"""The shortest deadline for a peer's vector, in seconds.

A slow disk flush or a busy machine can take this long, and requests for the missing vector would only add to the load.
"""

FIRST_S = 1.0
"""The deadline for a peer's vector, in seconds, until the node has measured the delays of enough peers."""

WINDOW = 16
"""The number of recent delays that the node keeps for each peer and each kind of slot.

They are enough to measure the spread, and few enough for the deadline to adapt to changes.
"""

ENTERED_MAX = 256
"""The number of recent slots for which the node can still record a late vector. Most recipes retain fewer slots."""

type _Kind = tuple[int, bool]
"""The kind of a slot: the index of its exchange, and whether the slot is that exchange's first sub-round.

Both affect how long a member computes before it proposes, so each kind has its own deadline.
"""


@dataclass(frozen=True, slots=True)
class Straggler:
    """A peer whose vector is still missing after its deadline.

    Args:
        peer: the late member.
        slot: the first slot for which the peer's vector is missing.
        seconds: the time that has passed since the node began to wait for that vector.
        deadline: the time, in seconds, after which a vector of that slot counts as late.
    """

    peer: PeerId
    slot: Slot
    seconds: float
    deadline: float

    @property
    def report(self) -> Log:
        """Returns the action that writes the entry `late` about this peer to the node's log."""
        slot = self.slot
        place = {"step": slot.step, "exchange": slot.exchange, "sub_round": slot.sub_round}
        times = {"seconds": round(self.seconds, 3), "deadline": round(self.deadline, 3)}
        return Log("late", place | times, self.peer)


@dataclass(slots=True)
class _Entered:
    """The record of one slot: when the node proposed its vector, and which peers' vectors have arrived."""

    at: float
    arrived: set[PeerId] = field(default_factory=set)


class DelayEstimator:
    """Measures how long after the node's own vector each peer's vector arrives, and derives which peers are late.

    Args:
        me: the member that measures.
        committee: the members that exchange vectors. The method `set_members` replaces them.
    """

    def __init__(self, me: PeerId, committee: Committee) -> None:
        self._me = me
        self._others: tuple[PeerId, ...] = ()
        self._learned_from = 0
        self._entered: dict[Slot, _Entered] = {}
        self._open: dict[Slot, None] = {}
        """The slots in which the node has proposed and a peer's vector is still missing, the oldest first."""
        self._oldest_missing: dict[PeerId, tuple[Slot, float]] = {}
        self._delays: dict[_Kind, dict[PeerId, deque[float]]] = {}
        self._deadlines: dict[_Kind, float] = {}
        self.set_members(committee)

    def set_members(self, committee: Committee) -> None:
        """Sets the members with which the node exchanges vectors from now on, and stops waiting for all others."""
        others = committee.receivers(self._me)
        if others != self._others:
            self._others, self._learned_from = others, all_but_faulty(len(others), committee.f)
            self._oldest_missing = {peer: slot for peer, slot in self._oldest_missing.items() if peer in others}
            self._open.clear()

    def enter(self, slot: Slot, now: float) -> None:
        """Starts timing the peers' vectors of a slot, because the node has proposed its own vector at the time `now`.

        The caller must enter slots in increasing order. A repeated call for one slot has no effect.
        """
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
        """Returns the latest slots in which a peer's vector is still missing: at most `count`, and the newest first."""
        return list(islice(reversed(self._open), count))

    def record_arrivals(self, slot: Slot, members: Collection[PeerId], now: float) -> None:
        """Records that the vectors of these members have arrived for a slot, and measures the delay of each new one.

        The caller must have passed the slot to `enter`.
        """
        entered = self._entered[slot]
        for peer in self._others:
            if peer in members and peer not in entered.arrived:
                entered.arrived.add(peer)
                self._learn(slot, peer, now - entered.at)
                self._settle(slot, peer)
        if len(entered.arrived) == len(self._others):
            self._open.pop(slot, None)

    def deadline(self, slot: Slot) -> float:
        """Returns the seconds after the node's own proposal at which a peer's vector is late in such a slot."""
        kind = _kind(slot)
        if kind not in self._deadlines:
            self._deadlines[kind] = self._learned(kind)
        return self._deadlines[kind]

    def knows(self, slot: Slot) -> bool:
        """Returns whether the deadline for slots like this one comes from measured delays, and not from the default."""
        return self._known(_kind(slot))

    def late(self, now: float) -> tuple[Straggler, ...]:
        """Returns the peers whose earliest missing vector is past its deadline at the time `now`."""
        found = []
        for peer, (slot, at) in sorted(self._oldest_missing.items()):
            deadline = self.deadline(slot)
            if now - at > deadline:
                found.append(Straggler(peer, slot, now - at, deadline))
        return tuple(found)

    def _learn(self, slot: Slot, peer: PeerId, delay: float) -> None:
        kind = _kind(slot)
        windows = self._delays.setdefault(kind, {})
        # Removing and inserting the window moves it to the end, so the first window is the one unused for longest.
        windows[peer] = windows.pop(peer, deque(maxlen=WINDOW))
        windows[peer].append(delay)
        # There are more windows than peers only after the peers have changed, as in the recipe `circles`.
        if len(windows) > len(self._others):
            del windows[next(iter(windows))]
        self._deadlines.pop(kind, None)

    def _learned(self, kind: _Kind) -> float:
        if not self._known(kind):
            return FIRST_S
        delays = [delay for window in self._delays[kind].values() for delay in window]
        middle = median(delays)
        return max(FLOOR_S, middle + K * median(abs(delay - middle) for delay in delays))

    def _known(self, kind: _Kind) -> bool:
        """Returns whether the node has measured enough peers, in slots of this kind, to derive a deadline.

        It needs the delays of all peers but f, so that f Byzantine peers cannot decide the deadline.
        """
        return len(self._delays.get(kind, ())) >= max(1, self._learned_from)

    def _settle(self, slot: Slot, peer: PeerId) -> None:
        """Stops waiting for the peer's vectors up to this slot, whose vector has arrived, and waits for its next one.

        Earlier vectors that are missing no longer make the peer late, because a peer may skip slots.
        """
        missing_slot, _ = self._oldest_missing.get(peer, (slot, 0.0))
        if slot < missing_slot:
            return
        self._oldest_missing.pop(peer, None)
        next_slot = None
        # The search runs backwards, because the next slot is usually near the end.
        for later in reversed(self._entered):
            if later <= slot:
                break
            next_slot = later
        if next_slot is not None:
            self._oldest_missing[peer] = (next_slot, self._entered[next_slot].at)


def _kind(slot: Slot) -> _Kind:
    return slot.exchange, slot.sub_round == 0
