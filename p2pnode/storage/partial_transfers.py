"""Keeps the beginnings of vectors whose transfers were interrupted, until a peer sends the rest.

So a lost link wastes no received byte, and any peer that holds the vector can continue the transfer. The digest of the
whole vector shows whether the bytes are right. If it does not match and several peers contributed, the node can blame
none of them. It then receives the vector again from a single peer.
"""

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Protocol

from p2pnode.protocols.header import Digest, PeerId


class Part(Protocol):
    """The interface of a partly received vector.

    Attributes:
        filled: the number of bytes that have arrived, counted from the vector's beginning.
        senders: the peers that sent these bytes.
    """

    filled: int
    senders: set[PeerId]


class PartialTransfers[P: Part]:
    """A store of partly received vectors, by digest, from which interrupted transfers resume.

    Its memory is bounded, because it keeps at most one part for each peer: that of the peer's last interrupted
    transfer.

    Args:
        folders: a map from a vector's size in bytes to the place where a link receives vectors of that size. Such a
            vector arrives in a scratch file in the given folder (see `p2pnode.arrays.scratch`), or for None in memory
            that returns to the system afterwards. Vectors of other sizes arrive in buffers that are reused.
        reused_bytes_min: the size below which no buffer is reused. Codes differ in size, so theirs would pile up.
    """

    def __init__(self, folders: Mapping[int, Path | None] | None = None, reused_bytes_min: int = 0) -> None:
        self.reused_bytes_min = reused_bytes_min
        self.folders = folders or {}
        self._parts: dict[Digest, tuple[PeerId, P]] = {}
        self._rejected: set[Digest] = set()
        """The digests of the vectors that were combined from several peers' bytes, and then did not match."""

    def __len__(self) -> int:
        return len(self._parts)

    def __contains__(self, digest: Digest) -> bool:
        return digest in self._parts

    def keep(self, peer: PeerId, digest: Digest, part: P) -> None:
        """Stores the beginning of a vector whose transfer from `peer` was interrupted.

        It drops the part that this peer left earlier. If another peer has left a part of the same vector that is at
        least as long, that part stays instead.
        """
        part.senders.add(peer)
        # Each peer has at most one part here, so a peer cannot fill the memory by interrupting many transfers.
        self._parts = {kept: held for kept, held in self._parts.items() if held[0] != peer}
        if digest not in self._parts or self._parts[digest][1].filled < part.filled:
            self._parts[digest] = (peer, part)

    def offset(self, digest: Digest, peer: PeerId) -> int:
        """Returns the byte offset from which `peer` must send this vector, or 0 if it can continue no stored part."""
        part = self._usable(digest, peer)
        return part.filled if part is not None else 0

    def offsets(self, peer: PeerId) -> list[tuple[Digest, int]]:
        """Returns the digest of each partly received vector that `peer` may continue, with its byte offset."""
        return [(digest, offset) for digest in self._parts if (offset := self.offset(digest, peer))]

    def resume(self, digest: Digest, peer: PeerId, offset: int) -> P | None:
        """Removes and returns the stored beginning of a vector, which `peer` now continues from byte `offset`.

        It returns None and changes nothing if `peer` may continue no part, or if the part does not end at `offset`.
        """
        part = self._usable(digest, peer)
        if part is None or part.filled != offset:
            return None
        del self._parts[digest]
        part.senders.add(peer)
        return part

    def reject(self, digest: Digest) -> None:
        """Records that a vector which was combined from several peers' bytes did not match its digest.

        From now on, a peer may continue only a part of this vector that it alone has sent.
        """
        self._rejected.add(digest)

    def drop(self, digest: Digest) -> None:
        """Forgets the stored part of a vector, and any rejection of it, because the whole vector has arrived."""
        self._parts.pop(digest, None)
        self._rejected.discard(digest)

    def forget(self, wanted: Callable[[Digest], bool]) -> None:
        """Forgets the parts and the rejections of all vectors for whose digest `wanted` returns False."""
        if not self._parts and not self._rejected:
            return
        self._parts = {digest: held for digest, held in self._parts.items() if wanted(digest)}
        self._rejected = {digest for digest in self._rejected if wanted(digest)}

    def _usable(self, digest: Digest, peer: PeerId) -> P | None:
        """Returns the stored part of this vector if `peer` may continue it, and None otherwise."""
        _, part = self._parts.get(digest, (peer, None))
        # After a mismatch, all bytes must come from one peer, so that a second mismatch shows who is at fault.
        if part is not None and digest in self._rejected and part.senders != {peer}:
            return None
        return part
