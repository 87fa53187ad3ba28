"""Decides which vectors go to which peer, in which order and from which byte. It sends nothing itself.

The node sends its vector to all peers as soon as it is proposed. On a new link it waits until the peer has sent `Have`,
the list of vectors it holds, and until its own `Hello` is sent. Then it sends the retained vectors and newer ones in
slot order, without those the peer holds.

The order prevents a deadlock. A vector of a slot that the receiver has not reached blocks the link, and everything
behind it. If the vectors that the receiver needs first were behind it, both nodes would wait forever. So a node that
requested a vector skips the blocking ones, and requests them again when their slot begins.

`p2pnode.node.steps.delivery` replaces some of these transfers by an offer.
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
"""The number of skipped vectors that the node remembers for each peer, in order to request them again."""


@dataclass(slots=True)
class _Link:
    """What the node knows about its present link to one peer.

    Args:
        hellos: The number of `Hello` messages that the node has yet to send. That of an earlier link may be sent late,
            followed by its repeated proposals.
        peer_has: Whether the peer has sent `Have`.
        whole: The vectors that the peer holds, each with the last slot for which it holds it.
        parts: The number of bytes that the peer holds of each incomplete vector.
        queue: The headers of the vectors that wait for the peer's `Have`.
        pruned: Whether the node has pruned one of those vectors in the meantime.
        answered: The requests that the node has answered, each with True if it began at the first byte.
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
        vectors: The store of the complete vectors.
        unfinished: The vectors of which only the beginning has arrived.
    """

    def __init__(self, vectors: VectorStore, unfinished: PartialTransfers[Any]) -> None:
        self._vectors = vectors
        self._unfinished = unfinished
        self._links: dict[PeerId, _Link] = {}
        self._requested: dict[PeerId, set[Digest]] = {}
        self._skipped: dict[PeerId, deque[Digest]] = {}

    def connected(self, peer: PeerId) -> Have:
        """Begins the record of a new link, and returns its first message, which lists the vectors that are here."""
        before = self._links.get(peer)
        self._requested.pop(peer, None)
        self._links[peer] = _Link(1 if before is None else before.hellos + 1)
        whole, parts = self._vectors.received_from(peer), self._unfinished.offsets(peer)
        parts = [(digest, offset) for digest, offset in parts if self._vectors.wants(digest, peer)]
        return Have(tuple(whole[-HELD_MAX:]), tuple(parts[-HELD_MAX:]))

    def hello_sent(self, peer: PeerId) -> None:
        """Records that the node has sent `Hello` to this peer. Its repeated proposals follow that message."""
        self._links[peer].hellos -= 1

    def peer_has(self, peer: PeerId, holding: Have) -> list[VectorSend]:
        """Records which vectors the peer holds, and returns the transfers that have waited for that list."""
        link = self._links[peer]
        link.peer_has = True
        link.whole = {digest: slot for slot, digest in holding.whole}
        link.parts = dict(holding.parts)
        queue, link.queue = link.queue, []
        return [send for header in queue for send in self._to(peer, header)]

    def pruned(self, peer: PeerId) -> bool:
        """Returns whether the peer got headers on this link whose vectors were pruned before its `Have` arrived."""
        return self._links[peer].pruned

    def stream(self, header: Header, to: PeerId | None) -> list[VectorSend]:
        """Returns the transfers of a proposed vector that can begin now, to the peer `to`, or to all if it is None."""
        peers = sorted(self._links) if to is None else [peer for peer in self._links if peer == to]
        return [send for peer in peers if not self._links[peer].hellos for send in self._to(peer, header)]

    def peer_wants(self, peer: PeerId, want: Want) -> list[VectorSend]:
        """Answers a request. In each slot a peer gets a vector once from the first byte, and once from a later one."""
        link, vector = self._links[peer], self._vectors.get(want.digest)
        requested = (want.digest, want.offset == 0)
        if vector is None or requested in link.answered:
            return []
        link.answered.add(requested)
        return [VectorSend(peer, want.slot, want.digest, vector, min(want.offset, vector.nbytes))]

    def request(self, digest: Digest, peer: PeerId, offset: int | None = None) -> Want | None:
        """Returns the message that asks a peer for a vector, or None if the node no longer needs the vector."""
        slot = self._vectors.ask(digest, peer)
        if slot is None:
            return None
        self._requested.setdefault(peer, set()).add(digest)
        return Want(slot, digest, self._unfinished.offset(digest, peer) if offset is None else offset)

    def should_skip(self, peer: PeerId, digest: Digest) -> bool:
        """Returns whether to drop a vector that blocks the link, because a requested one comes behind it.

        A dropped vector is remembered for `retry_skipped`.
        """
        if not any(self._vectors.wants(requested, peer) for requested in self._requested.get(peer, ())):
            return False
        self._skipped.setdefault(peer, deque(maxlen=SKIPPED_MAX)).append(digest)
        return True

    def retry_skipped(self) -> list[tuple[PeerId, Want]]:
        """Returns a request, with the peer to send it to, for each skipped vector whose slot has now begun."""
        wants = []
        for peer, skipped in self._skipped.items():
            for digest in [digest for digest in skipped if self._vectors.wants(digest, peer)]:
                skipped.remove(digest)
                want = self.request(digest, peer)
                if want is not None:
                    wants.append((peer, want))
        return wants

    def prune(self, *, keeps_parts: bool = False) -> None:
        """Drops the state of all vectors that the store has forgotten.

        With `keeps_parts`, each peer's interrupted transfer stays, because codes and bases outlast their slot.
        """
        self._unfinished.forget(lambda one: self._vectors.wants(one) or (keeps_parts and one in self._unfinished))
        for peer, requested in self._requested.items():
            self._requested[peer] = {digest for digest in requested if self._vectors.wants(digest, peer)}
        for link in self._links.values():
            link.answered.clear()
            kept = [header for header in link.queue if self._vectors.has(header.digest)]
            link.pruned |= len(kept) < len(link.queue)
            link.queue = kept

    def _to(self, peer: PeerId, header: Header) -> list[VectorSend]:
        """Returns the transfer of the bytes that the peer lacks of a vector, or queues it until the peer's `Have`."""
        link = self._links[peer]
        if not self._vectors.has(header.digest):  # The proposal is repeated after its vector was pruned.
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
