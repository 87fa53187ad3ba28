"""Decides which peer to ask for an update or a state. A member takes only bytes that it asked for.

An honest peer answers each request with the bytes or with `Lacks`, unless the link ends. A Byzantine one may stay
silent, or send slowly. So the member asks a further holder after a pause, and never more than f+1 at a time.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import count
from typing import NamedTuple

from p2pnode.protocols.committee import Committee
from p2pnode.protocols.header import Digest, PeerId, Slot
from p2pnode.protocols.rounds.effects import After, DownloadTimer, RoundEffect, RoundTimer, SendRound
from p2pnode.protocols.rounds.messages import Fetch, RoundMessage

STATE = b"state"
"""Names the search for a state, of which several may do. Its digest names the search for an update."""

UPDATE_PAUSE_S = 0.25
STATE_PAUSE_S = 2.0
"""Seconds for the first holder to begin. Each further one gets twice as many."""

SLOW_BYTES_PER_S = 250_000
"""A holder that has begun gets the time that the bytes take at this rate."""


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
class _Search:
    asked: dict[PeerId, Source] = field(default_factory=dict)
    refused: dict[PeerId, Source] = field(default_factory=dict)
    """The last request that each peer refused on its present link."""
    timer: DownloadTimer | None = None
    overdue: bool = False
    last: PeerId | None = None
    """The holder that was asked last, until it has had the time for its bytes."""
    begun: bool = False
    turns: dict[PeerId, int] = field(default_factory=dict)
    """How often each peer was asked, so that one cannot come first again and again."""


class Downloads:
    """All open requests of a member. `offset` tells how many bytes of an interrupted transfer a peer can leave out."""

    def __init__(self, committee: Committee, offset: Callable[[Digest, PeerId], int]) -> None:
        self.incoming: dict[PeerId, Incoming] = {}
        """What each peer began to send last, if it was admitted."""
        self.filled: dict[PeerId, int] = {}
        """The bytes of it that have arrived."""
        self._parallel = committee.ready_amplification_quorum
        self._offset = offset
        self._searches: dict[bytes, _Search] = {}
        self._numbers = count()

    def want(self, wanted: Mapping[bytes, Sequence[Source]]) -> list[RoundEffect]:
        """Go on with these searches, each with its sources in the order to try, and give up all others."""
        self._searches = {name: self._searches.get(name) or _Search() for name in wanted}
        return [effect for name, sources in wanted.items() for effect in self._go_on(name, sources)]

    @property
    def asking(self) -> set[bytes]:
        """The searches with an open request."""
        return {name for name, search in self._searches.items() if search.asked}

    def wants(self, digest: Digest) -> bool:
        """Whether the beginning of these bytes may still be of use."""
        return digest in self._searches or STATE in self._searches

    def admits(self, source: Source) -> bool:
        """A peer begins to send. Returns whether it was asked for exactly this."""
        self.incoming.pop(source.peer, None)
        self.filled.pop(source.peer, None)
        for name in (STATE, source.digest):
            if (search := self._searches.get(name)) is not None and search.asked.get(source.peer) == source:
                search.begun |= search.last == source.peer
                self.incoming[source.peer] = Incoming(source.slot, source.digest, name == STATE)
                return True
        return False

    def progressed(self, peer: PeerId, digest: Digest, filled: int) -> None:
        if peer in self.incoming and self.incoming[peer].digest == digest:
            self.filled[peer] = filled

    def refused(self, peer: PeerId, digest: Digest) -> None:
        for search in self._searches.values():
            if peer in search.asked and search.asked[peer].digest == digest:
                search.refused[peer] = search.asked.pop(peer)
                search.overdue = True

    def interrupted(self, peer: PeerId, digest: Digest | None = None) -> None:
        """The peer's answer for this digest is lost, or all of them with its link. It may be asked again."""
        for search in self._searches.values():
            for table in (search.asked, search.refused):
                if peer in table and digest in (None, table[peer].digest):
                    del table[peer]

    def expired(self, timer: DownloadTimer) -> list[RoundEffect]:
        for search in self._searches.values():
            if search.timer != timer:
                continue
            if search.begun and search.last in search.asked:
                source, search.last = search.asked[search.last], None
                return [After(RoundTimer(source.slot, timer), source.nbytes / SLOW_BYTES_PER_S)]
            search.overdue = True
        return []

    def _go_on(self, name: bytes, sources: Sequence[Source]) -> list[RoundEffect]:
        search = self._searches[name]
        left = [one for one in sources if one.peer not in search.asked and search.refused.get(one.peer) != one]
        out: list[RoundEffect] = []
        if left and len(search.asked) < self._parallel and (search.overdue or not search.asked):
            source = min(left, key=lambda one: search.turns.get(one.peer, 0))
            left.remove(source)
            peer, slot, digest, _ = search.asked[source.peer] = source
            search.turns[peer] = search.turns.get(peer, 0) + 1
            search.timer, search.overdue, search.last, search.begun = None, False, peer, False
            out.append(SendRound(RoundMessage(slot, Fetch(digest, self._offset(digest, peer))), (peer,)))
        if left and len(search.asked) < self._parallel and search.timer is None:
            search.timer = DownloadTimer(next(self._numbers))
            pause = (STATE_PAUSE_S if name == STATE else UPDATE_PAUSE_S) * 2 ** (len(search.asked) - 1)
            out.append(After(RoundTimer(left[0].slot, search.timer), pause))
        return out
