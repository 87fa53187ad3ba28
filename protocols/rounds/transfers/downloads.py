"""Decides which peer to ask for an update or a state. A member takes only bytes that it asked for.

An honest peer answers each request with the bytes or with `Lacks`, unless the link ends. A Byzantine one may stay
silent, stop, or send slowly. So the member asks further holders once none of those that it asked keeps its pace (see
`p2pnode.protocols.rounds.transfers.pace`), and never more than f+1 at a time. The first transfers still run.

A holder that fails pays from its budget. Until that refills, it is asked last, and not waited for.
"""

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import count
from math import inf
from typing import NamedTuple

from p2pnode.protocols.committee import Committee
from p2pnode.protocols.header import Digest, PeerId, Slot
from p2pnode.protocols.rounds.effects import After, DownloadTimer, RoundEffect, RoundTimer, SendRound
from p2pnode.protocols.rounds.messages import Fetch, RoundMessage
from p2pnode.protocols.rounds.transfers.budget import Budget
from p2pnode.protocols.rounds.transfers.pace import DownloadSpeeds

STATE = b"state"
"""Names the search for a state, of which several may do. Its digest names the search for an update."""

UPDATE_PAUSE_S = 0.25
STATE_PAUSE_S = 2.0
"""Seconds for a holder to begin, and as many again to reach its pace. Distant links get up to the second."""

TURNS_MAX = 3
"""A holder whose transfers ended early so often gives no hope that the next one will not."""


class Source(NamedTuple):
    """A peer that may have these bytes."""

    peer: PeerId
    slot: Slot
    digest: Digest
    nbytes: int


class Incoming(NamedTuple):
    """Bytes that a peer is sending: a state, or else an update."""

    slot: Slot
    digest: Digest
    is_state: bool


@dataclass(slots=True)
class _Request:
    source: Source
    offset: int
    sent: float
    pause: float
    turn: float | None = None
    """Once it is admitted: since when the peer's link was free for it."""
    filled: int = 0
    heard: float = -inf
    failed: bool = False

    @property
    def allowed(self) -> float:
        """The time until which the holder needs to show no progress."""
        return self.sent + self.pause if self.turn is None else self.turn + 2 * self.pause


@dataclass(slots=True)
class _Search:
    asked: dict[PeerId, _Request] = field(default_factory=dict)
    refused: dict[PeerId, Source] = field(default_factory=dict)
    """The last request that each peer refused on its present link."""
    timer: DownloadTimer | None = None
    wakes: float = inf
    turns: Counter[PeerId] = field(default_factory=Counter)
    """How often each peer was asked, so that one cannot come first again and again."""


class Downloads:
    """All open requests of a member. `offset` tells how many bytes of an interrupted transfer a peer can leave out."""

    def __init__(self, committee: Committee, offset: Callable[[Digest, PeerId], int]) -> None:
        self.incoming: dict[PeerId, Incoming] = {}
        """What each peer began to send last, if it was admitted."""
        self.budget = Budget(1.0)
        self._committee = committee
        self._offset = offset
        self._pace = DownloadSpeeds(committee)
        self._searches: dict[bytes, _Search] = {}
        self._sending: dict[PeerId, _Request] = {}
        """The request that each peer answered last. Its search may be over."""
        self._numbers = count()
        self._now = 0.0

    @property
    def asking(self) -> set[bytes]:
        """The searches with an open request."""
        return {name for name, search in self._searches.items() if search.asked}

    @property
    def requests(self) -> list[Source]:
        """All open requests."""
        return [request.source for search in self._searches.values() for request in search.asked.values()]

    def updates_are_coming(self, now: float) -> bool:
        """Whether the holder of a missing update keeps its pace."""
        return any(
            self._deadline(request) > now and search.turns[peer] <= TURNS_MAX
            for name, search in self._searches.items()
            for peer, request in search.asked.items()
            if name != STATE
        )

    def wants(self, digest: Digest) -> bool:
        """Whether the beginning of these bytes may still be of use."""
        return digest in self._searches or STATE in self._searches

    def refill(self) -> None:
        """All Byzantine holders together earn one failure."""
        self.budget.refill(1 / max(1, self._committee.f))
        self._pace.age()

    # What holders do.

    def admits(self, source: Source) -> bool:
        """A peer begins to send. Returns whether it was asked for exactly this."""
        peer = source.peer
        self.incoming.pop(peer, None)
        for name in (STATE, source.digest):
            request = self._searches[name].asked.get(peer) if name in self._searches else None
            if request is not None and request.source == source:
                if request.turn is None:
                    request.turn = max(request.sent, self._sending[peer].heard if peer in self._sending else -inf)
                self._sending[peer] = request
                self.incoming[peer] = Incoming(source.slot, source.digest, name == STATE)
                return True
        return False

    def progressed(self, peer: PeerId, digest: Digest, filled: int, now: float) -> None:
        """More bytes have arrived. They count for all requests to this peer: its answers wait for each other."""
        request = self._sending.get(peer)
        if request is None or request.turn is None or request.source.digest != digest:
            return
        if filled < request.offset:  # it begins anew
            request.offset = 0
        if (nbytes := filled - max(request.filled, request.offset)) <= 0:
            return
        if not request.filled:
            self._pace.answered(peer, now - request.turn)
        self._pace.measured(peer, filled - request.offset, now - request.turn)
        self._pace.received(peer, nbytes, now - max(request.heard, request.turn), request.allowed, now)
        request.filled, request.heard = filled, now

    def arrived(self, digest: Digest, now: float) -> None:
        """These bytes are complete. If several peers were sending them, the one that was furthest gets the credit."""
        sending = [request for request in self._sending.values() if request.source.digest == digest]
        if (request := max(sending, key=lambda one: (one.filled, one.sent), default=None)) is not None:
            self.progressed(request.source.peer, digest, request.source.nbytes, now)

    def refused(self, peer: PeerId, digest: Digest) -> None:
        for search in self._searches.values():
            if peer in search.asked and search.asked[peer].source.digest == digest:
                search.refused[peer] = self._end(search, peer)

    def interrupted(self, peer: PeerId, digest: Digest | None = None) -> None:
        """The peer's answer for this digest is lost, or all of them with its link. It may be asked again."""
        for search in self._searches.values():
            if peer in search.asked and digest in (None, search.asked[peer].source.digest):
                self._end(search, peer)
            if peer in search.refused and digest in (None, search.refused[peer].digest):
                del search.refused[peer]

    def expired(self, timer: DownloadTimer) -> list[RoundEffect]:
        """Only takes note: bytes may have arrived together with the timer. `want` has the effects."""
        for search in self._searches.values():
            if search.timer == timer:
                self._now, search.timer, search.wakes = max(self._now, search.wakes), None, inf
        return []

    # What the member does.

    def want(self, wanted: Mapping[bytes, Sequence[Source]], now: float = 0.0) -> list[RoundEffect]:
        """Go on with these searches, each with its sources in the order to try, and give up all others."""
        self._now = max(self._now, now)
        if not wanted and not self._searches:
            return []
        self._searches = {name: self._searches.get(name) or _Search() for name in wanted}
        return [effect for name, sources in wanted.items() for effect in self._go_on(name, sources)]

    def _go_on(self, name: bytes, sources: Sequence[Source]) -> list[RoundEffect]:
        search = self._searches[name]
        left = [one for one in sources if one.peer not in search.asked and search.refused.get(one.peer) != one]
        room = min(len(left), self._committee.ready_amplification_quorum - len(search.asked))
        if not room:
            return []
        out: list[RoundEffect] = []
        if not any(self._is_awaited(request, left) for request in search.asked.values()):
            for request in search.asked.values():
                if self._deadline(request) <= self._now:
                    self._fail(request)
            left.sort(key=lambda one: (search.turns[one.peer], self.budget.is_spent(one.peer)))
            # The requests for an update double, so f holders cost log f pauses. A state is too large for that.
            further = 1 if name == STATE else min(room, max(1, len(search.asked)))
            out += [self._ask(name, source) for source in left[:further]]
            if further == room:
                return out
        wakes = max(map(self._deadline, search.asked.values()))
        if wakes < search.wakes:
            search.timer, search.wakes = DownloadTimer(next(self._numbers)), wakes
            out.append(After(RoundTimer(left[0].slot, search.timer), wakes - self._now))
        return out

    def _ask(self, name: bytes, source: Source) -> SendRound:
        search, (peer, slot, digest, _) = self._searches[name], source
        pause = STATE_PAUSE_S if name == STATE else min(max(UPDATE_PAUSE_S, 2 * self._pace.delay_s), STATE_PAUSE_S)
        request = search.asked[peer] = _Request(source, self._offset(digest, peer), self._now, pause)
        search.turns[peer] += 1
        return SendRound(RoundMessage(slot, Fetch(digest, request.offset)), (peer,))

    def _is_awaited(self, request: _Request, others: Sequence[Source]) -> bool:
        """Whether this holder is a reason not to ask one of the others."""
        if self._deadline(request) <= self._now:
            return False
        is_spent = self.budget.is_spent
        if not is_spent(request.source.peer) or self._pace.is_busy(self._now):
            return True
        return all(is_spent(one.peer) for one in others)

    def _deadline(self, request: _Request) -> float:
        return max(request.allowed, self._pace.due.get(request.source.peer, -inf))

    def _end(self, search: _Search, peer: PeerId) -> Source:
        """A request has ended without its bytes. That is a failure if the holder had begun."""
        request = search.asked.pop(peer)
        if request.turn is not None:
            self._fail(request)
        return request.source

    def _fail(self, request: _Request) -> None:
        if not request.failed:
            request.failed = True
            self.budget.charge(request.source.peer)
