"""Interrupted vectors, until a peer sends the rest.

A lost link wastes no received byte: any holder of the vector can continue. The digest of the whole vector decides. If
it does not match and several peers contributed, the node can blame none of them. It then receives the vector again from
a single peer.
"""

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Generic, Protocol, TypeVar

from p2pnode.protocols.header import Digest, PeerId


class Part(Protocol):
    """The beginning of a vector: the number of its bytes, and the peers that sent them."""

    filled: int
    senders: set[PeerId]


P = TypeVar("P", bound=Part)


class PartialTransfers(Generic[P]):
    """Beginnings of vectors. Memory is bounded by one for each peer, from its last interrupted transfer.

    Args:
        folders: by length, for vectors whose memory is not kept for the next one. They arrive in a file of this
            folder, see `p2pnode.arrays.scratch`; with None, in memory that goes back to the system.
    """

    def __init__(self, folders: Mapping[int, Path | None] | None = None) -> None:
        self.folders = folders or {}
        self._parts: dict[Digest, tuple[PeerId, P]] = {}
        self._rejected: set[Digest] = set()
        """Vectors that several peers together sent wrong bytes of."""

    def __len__(self) -> int:
        return len(self._parts)

    def keep(self, peer: PeerId, digest: Digest, part: P) -> None:
        """Keep the part of a vector that `peer` was sending, unless a longer one is there."""
        part.senders.add(peer)
        self._parts = {kept: held for kept, held in self._parts.items() if held[0] != peer}
        if digest not in self._parts or self._parts[digest][1].filled < part.filled:
            self._parts[digest] = (peer, part)

    def offset(self, digest: Digest, peer: PeerId) -> int:
        """The first byte that `peer` needs to send of this vector."""
        part = self._usable(digest, peer)
        return part.filled if part is not None else 0

    def offsets(self, peer: PeerId) -> list[tuple[Digest, int]]:
        """Vectors that `peer` can continue, with their offsets."""
        return [(digest, offset) for digest in self._parts if (offset := self.offset(digest, peer))]

    def resume(self, digest: Digest, peer: PeerId, offset: int) -> P | None:
        """Remove and return the part that `peer` continues; None if it does not end at `offset`."""
        part = self._usable(digest, peer)
        if part is None or part.filled != offset:
            return None
        del self._parts[digest]
        part.senders.add(peer)
        return part

    def reject(self, digest: Digest) -> None:
        """Combine no more parts of this vector from several peers: their bytes did not match the digest."""
        self._rejected.add(digest)

    def drop(self, digest: Digest) -> None:
        """Forget a vector that has arrived."""
        self._parts.pop(digest, None)
        self._rejected.discard(digest)

    def forget(self, wanted: Callable[[Digest], bool]) -> None:
        """Forget all vectors that are not wanted."""
        if not self._parts and not self._rejected:
            return
        self._parts = {digest: held for digest, held in self._parts.items() if wanted(digest)}
        self._rejected = {digest for digest in self._rejected if wanted(digest)}

    def _usable(self, digest: Digest, peer: PeerId) -> P | None:
        _, part = self._parts.get(digest, (peer, None))
        if part is not None and digest in self._rejected and part.senders != {peer}:
            return None
        return part
