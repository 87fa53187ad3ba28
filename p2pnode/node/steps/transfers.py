"""Decides which vectors go to which peer, in which order and from which byte. Pure: it sends nothing itself.

The node sends its vector to all peers as soon as it is proposed. On a new link it waits until the peer has sent `Have`,
the list of vectors it holds, and until its own `Hello` is sent. Then it sends the retained vectors and newer ones in
slot order, without those the peer holds.

The order prevents a deadlock. A vector of a slot that the receiver has not reached blocks the link, and everything
behind it. If the vectors that the receiver needs first were behind it, both nodes would wait forever. So a node that
requested a vector skips the blocking ones, and requests them again when their slot begins.
"""

from collections import deque
from dataclasses import dataclass, field
from typing import Any

from p2pnode.network.codec import HELD_MAX, Have, Want
from p2pnode.node.events import VectorSend
from p2pnode.protocols.header import Digest, Header, PeerId, Slot
from p2pnode.storage.partial_transfers import PartialTransfers
from p2pnode.storage.vector_store import VectorStore

SKIPPED_MAX = 256
"""Skipped vectors remembered per peer, the latest, to be requested again."""


@dataclass(slots=True)
class _Link:
    """The state of the link to a peer.

    Args:
        hellos: Hello messages still to be sent. The one of an earlier link may be sent late, followed by its repeats.
        peer_has: whether the peer has sent `Have`.
        whole: vectors the peer holds, each with the last slot it holds them for.
        parts: bytes the peer holds of incomplete vectors.
        queue: vectors that wait for the peer's `Have`.
        pruned: whether the node has pruned one of them in the meantime.
        answered: requests that were answered; True if from the first byte.
    """

    hellos: int
    peer_has: bool = False
    whole: dict[Digest, Slot] = field(default_factory=dict)
    parts: dict[Digest, int] = field(default_factory=dict)
    queue: list[Header] = field(default_factory=list)
    pruned: bool = False
    answered: set[tuple[Digest, bool]] = field(default_factory=set)


class VectorTransfers:
    """Decides which vectors one node sends and requests.

    Args:
        vectors: complete vectors.
        unfinished: partly received vectors.
    """

    def __init__(self, vectors: VectorStore, unfinished: PartialTransfers[Any]) -> None:
        self._vectors = vectors
        self._unfinished = unfinished
        self._links: dict[PeerId, _Link] = {}
        self._requested: dict[PeerId, set[Digest]] = {}
        self._skipped: dict[PeerId, deque[Digest]] = {}

    def connected(self, peer: PeerId) -> Have:
        """Start a new link; returns the first message to send on it."""
        before = self._links.get(peer)
        self._requested.pop(peer, None)
        self._links[peer] = _Link(1 if before is None else before.hellos + 1)
        whole, parts = self._vectors.received_from(peer), self._unfinished.offsets(peer)
        parts = [(digest, offset) for digest, offset in parts if self._vectors.wants(digest, peer)]
        return Have(tuple(whole[-HELD_MAX:]), tuple(parts[-HELD_MAX:]))

    def hello_sent(self, peer: PeerId) -> None:
        """Record that Hello was sent: the repeated proposals follow it."""
        self._links[peer].hellos -= 1

    def peer_has(self, peer: PeerId, holding: Have) -> list[VectorSend]:
        """Record the vectors that the peer holds; returns those to send now."""
        link = self._links[peer]
        link.peer_has = True
        link.whole = {digest: slot for slot, digest in holding.whole}
        link.parts = dict(holding.parts)
        queue, link.queue = link.queue, []
        return [send for header in queue for send in self._to(peer, header)]

    def pruned(self, peer: PeerId) -> bool:
        """Whether the peer got headers on this link whose vectors were pruned before its `Have` arrived."""
        return self._links[peer].pruned

    def stream(self, header: Header, to: PeerId | None) -> list[VectorSend]:
        """What to send now of a proposed or repeated vector, to one peer or to all."""
        peers = sorted(self._links) if to is None else [peer for peer in self._links if peer == to]
        return [send for peer in peers if not self._links[peer].hellos for send in self._to(peer, header)]

    def peer_wants(self, peer: PeerId, want: Want) -> list[VectorSend]:
        """Answer a request. In each slot a peer gets a vector once from the first byte, and once from a later one."""
        link, vector = self._links[peer], self._vectors.get(want.digest)
        requested = (want.digest, want.offset == 0)
        if vector is None or requested in link.answered:
            return []
        link.answered.add(requested)
        return [VectorSend(peer, want.slot, want.digest, vector, min(want.offset, vector.nbytes))]

    def request(self, digest: Digest, peer: PeerId, offset: int | None = None) -> Want | None:
        """The request for a vector; None if it is no longer needed."""
        slot = self._vectors.ask(digest, peer)
        if slot is None:
            return None
        self._requested.setdefault(peer, set()).add(digest)
        return Want(slot, digest, self._unfinished.offset(digest, peer) if offset is None else offset)

    def should_skip(self, peer: PeerId, digest: Digest) -> bool:
        """Whether to drop a vector that blocks the link, because a requested one comes behind it.

        A dropped vector is remembered for `retry_skipped`.
        """
        if not any(self._vectors.wants(requested, peer) for requested in self._requested.get(peer, ())):
            return False
        self._skipped.setdefault(peer, deque(maxlen=SKIPPED_MAX)).append(digest)
        return True

    def retry_skipped(self) -> list[tuple[PeerId, Want]]:
        """Requests for skipped vectors whose slot has begun."""
        wants = []
        for peer, skipped in self._skipped.items():
            for digest in [digest for digest in skipped if self._vectors.wants(digest, peer)]:
                skipped.remove(digest)
                want = self.request(digest, peer)
                if want is not None:
                    wants.append((peer, want))
        return wants

    def prune(self) -> None:
        """Drop state for vectors that the store forgot."""
        self._unfinished.forget(self._vectors.wants)
        for peer, requested in self._requested.items():
            self._requested[peer] = {digest for digest in requested if self._vectors.wants(digest, peer)}
        for link in self._links.values():
            link.answered.clear()
            kept = [header for header in link.queue if self._vectors.has(header.digest)]
            link.pruned |= len(kept) < len(link.queue)
            link.queue = kept

    def _to(self, peer: PeerId, header: Header) -> list[VectorSend]:
        link = self._links[peer]
        if not self._vectors.has(header.digest):  # repeated after its slot was pruned
            return []
        if not link.peer_has:
            link.queue.append(header)
            return []
        if header.slot <= link.whole.get(header.digest, Slot(-1)):
            return []
        vector = self._vectors.get(header.digest)
        if vector is None:
            return []
        offset = min(link.parts.pop(header.digest, 0), vector.nbytes)
        return [VectorSend(peer, header.slot, header.digest, vector, offset)]
