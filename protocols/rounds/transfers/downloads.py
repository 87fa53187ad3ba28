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
"""The key of the download of a common state, for which any of several states will do.

The key of an update's download is the update's digest.
"""

UPDATE_PAUSE_S = 0.25
"""The seconds that a peer has to begin sending a requested update, and again to reach the usual speed.

Where answers usually take longer to begin, as on distant links, the peer gets up to `STATE_PAUSE_S`.
"""
STATE_PAUSE_S = 2.0
"""The seconds that a peer has to begin sending a requested state, and again to reach the usual speed."""

TURNS_MAX = 3
"""The number of times that a peer may be asked for one update before its transfer no longer counts as progress.

A peer whose transfers ended early so often gives no hope that the next one will complete.
"""


class Source(NamedTuple):
    """A peer that may be able to send an update, a state or a sum of masks, with their round, digest and length."""

    peer: PeerId
    slot: Slot
    digest: Digest
    nbytes: int


class Incoming(NamedTuple):
    """The data that a peer is sending now: a state if `is_state`, and otherwise an update or a sum of masks."""

    slot: Slot
    digest: Digest
    is_state: bool


@dataclass(slots=True)
class _Request:
    source: Source
    offset: int
    sent: float
    pause: float
    is_state: bool
    turn: float | None = None
    """The time from which the peer's link was free to answer this request. It is None until the answer begins."""
    filled: int = 0
    heard: float = -inf
    failed: bool = False

    @property
    def allowed(self) -> float:
        """Returns the time until which the peer may send nothing for this request without counting as slow."""
        return self.sent + self.pause if self.turn is None else self.turn + 2 * self.pause


@dataclass(slots=True)
class _Search:
    """The progress of one download, for which the member may ask several peers."""

    asked: dict[PeerId, _Request] = field(default_factory=dict)
    refused: dict[PeerId, Source] = field(default_factory=dict)
    """The last request of this download that each peer refused on its present link."""
    timer: DownloadTimer | None = None
    wakes: float = inf
    turns: Counter[PeerId] = field(default_factory=Counter)
    """The number of times that each peer was asked, so that one peer cannot come first again and again."""


class Downloads:
    """A member's open requests for updates and states. It chooses the peers to ask, and asks more if they are slow.

    `offset` returns how many bytes of a digest a peer can leave out, because an interrupted transfer has brought them.
    """

    def __init__(self, committee: Committee, offset: Callable[[Digest, PeerId], int]) -> None:
        self.incoming: dict[PeerId, Incoming] = {}
        """The data that each peer began to send last, if the member had requested it."""
        self.budget = Budget(1.0)
        self._committee = committee
        self._offset = offset
        self._pace = DownloadSpeeds(committee)
        self._searches: dict[bytes, _Search] = {}
        self._sending: dict[PeerId, _Request] = {}
        """The request that each peer began to answer last. Its download may be over."""
        self._numbers = count()
        self._now = 0.0

    @property
    def asking(self) -> set[bytes]:
        """Returns the keys of the downloads that have an open request: digests, or `STATE`."""
        return {name for name, search in self._searches.items() if search.asked}

    @property
    def requests(self) -> list[Source]:
        """Returns the peer and the requested data of every open request."""
        return [request.source for search in self._searches.values() for request in search.asked.values()]

    @property
    def round_trip_s(self) -> float:
        """Returns the seconds until the prompt peers begin to answer. Slow or Byzantine peers do not lengthen them."""
        return self._pace.delay_s

    def updates_are_coming(self, now: float) -> bool:
        """Returns whether some peer that was asked for a missing update is still sending fast enough."""
        return any(
            self._deadline(request) > now and search.turns[peer] <= TURNS_MAX
            for name, search in self._searches.items()
            for peer, request in search.asked.items()
            if name != STATE
        )

    def timeout(self, least_s: float, *, of_prompt_peers: bool = False) -> float:
        """Returns a timeout that fits the peers' answers to this member's requests; see `DownloadSpeeds.timeout`."""
        return self._pace.timeout(least_s, of_prompt_peers=of_prompt_peers)

    def wants(self, digest: Digest) -> bool:
        """Returns whether a partial transfer of this digest is worth keeping, because a download may still need it."""
        return digest in self._searches or STATE in self._searches

    def refill(self) -> None:
        """Gives each peer back a part of its budget for failed transfers, and lowers the link's best known speed.

        The part is 1/f, so that all Byzantine peers together earn one failure.
        """
        self.budget.refill(1 / max(1, self._committee.f))
        self._pace.age()

    # These methods record what the asked peers do.

    def admits(self, source: Source) -> bool:
        """Returns whether the member has requested exactly the data that a peer now begins to send,
        and records the start.

        The caller must discard data that is not admitted.
        """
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
        """Records that a transfer from `peer` has reached `filled` bytes, and updates the peer's measured speed.

        The progress counts for all requests to this peer, because its answers wait for each other.
        """
        request = self._sending.get(peer)
        if request is None or request.turn is None or request.source.digest != digest:
            return
        if filled < request.offset:  # The peer sends from the beginning, and does not resume.
            request.offset = 0
        if (nbytes := filled - max(request.filled, request.offset)) <= 0:
            return
        # A state waits for the peer's training, so its delay is no round trip.
        if not request.filled and not request.is_state:
            self._pace.answered(peer, now - request.turn)
        self._pace.measured(peer, filled - request.offset, now - request.turn)
        self._pace.received(peer, nbytes, now - max(request.heard, request.turn), request.allowed, now)
        request.filled, request.heard = filled, now

    def arrived(self, digest: Digest, now: float) -> None:
        """Records that the data with this digest is complete, and credits the remaining bytes to the sender's speed.

        If several peers were sending it, the one that was furthest gets the credit.
        """
        sending = [request for request in self._sending.values() if request.source.digest == digest]
        if (request := max(sending, key=lambda one: (one.filled, one.sent), default=None)) is not None:
            self.progressed(request.source.peer, digest, request.source.nbytes, now)

    def refused(self, peer: PeerId, digest: Digest) -> None:
        """Ends the request that a peer has refused. The same request is not repeated on the peer's present link."""
        for search in self._searches.values():
            if peer in search.asked and search.asked[peer].source.digest == digest:
                search.refused[peer] = self._end(search, peer)

    def interrupted(self, peer: PeerId, digest: Digest | None = None) -> None:
        """Ends the request to a peer whose answer for this digest was lost, so that the peer may be asked again.

        Without a digest, it ends all requests to the peer, as when its link has ended.
        """
        for search in self._searches.values():
            if peer in search.asked and digest in (None, search.asked[peer].source.digest):
                self._end(search, peer)
            if peer in search.refused and digest in (None, search.refused[peer].digest):
                del search.refused[peer]

    def expired(self, timer: DownloadTimer) -> list[RoundEffect]:
        """Records that a download's timer has expired, and returns no effects.

        Bytes may have arrived together with the timer. So the next call of `want` decides whether to ask further peers.
        """
        for search in self._searches.values():
            if search.timer == timer:
                self._now, search.timer, search.wakes = max(self._now, search.wakes), None, inf
        return []

    # These methods decide what the member requests.

    def want(self, wanted: Mapping[bytes, Sequence[Source]], now: float = 0.0) -> list[RoundEffect]:
        """Continues the downloads in `wanted`, abandons all others, and returns the requests and timers that are due.

        `wanted` maps the key of each download to its sources, in the order in which to try them.
        """
        self._now = max(self._now, now)
        if not wanted and not self._searches:
            return []
        self._searches = {name: self._searches.get(name) or _Search() for name in wanted}
        return [effect for name, sources in wanted.items() for effect in self._go_on(name, sources)]

    def _go_on(self, name: bytes, sources: Sequence[Source]) -> list[RoundEffect]:
        """Asks further sources for one download if no asked peer is worth waiting for, and sets the next timer."""
        search = self._searches[name]
        left = [one for one in sources if one.peer not in search.asked and search.refused.get(one.peer) != one]
        # One of any f+1 peers is honest, so the member never needs more open requests than that.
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
        request = search.asked[peer] = _Request(source, self._offset(digest, peer), self._now, pause, name == STATE)
        search.turns[peer] += 1
        return SendRound(RoundMessage(slot, Fetch(digest, request.offset)), (peer,))

    def _is_awaited(self, request: _Request, others: Sequence[Source]) -> bool:
        """Returns whether the member should keep waiting for this request, and not ask one of the `others`.

        It does not wait for a peer that is too slow. It waits for one with a spent budget only if its own link is busy,
        or all others have spent theirs too.
        """
        if self._deadline(request) <= self._now:
            return False
        is_spent = self.budget.is_spent
        if not is_spent(request.source.peer) or self._pace.is_busy(self._now):
            return True
        return all(is_spent(one.peer) for one in others)

    def _deadline(self, request: _Request) -> float:
        return max(request.allowed, self._pace.due.get(request.source.peer, -inf))

    def _end(self, search: _Search, peer: PeerId) -> Source:
        """Removes a request that ended without its data, and returns its source. A peer that had begun is charged."""
        request = search.asked.pop(peer)
        if request.turn is not None:
            self._fail(request)
        return request.source

    def _fail(self, request: _Request) -> None:
        if not request.failed:
            request.failed = True
            self.budget.charge(request.source.peer)
