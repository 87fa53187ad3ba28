"""Vectors by digest, and the admission of vectors from peers before they take memory.

The store admits a vector of the model's length if a valid header has announced its digest (`expect`), from its origin
or from a peer that the node asked (`ask`). A vector of a later slot waits on the wire, in its sender's memory.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from enum import Enum
from typing import Any
from weakref import WeakValueDictionary

import numpy as np
from numpy.typing import NDArray

from p2pnode.arrays.vectors import ARRAYS, Vector, WireVector, digest_of, is_finite, wire_bytes
from p2pnode.protocols.header import FLOAT32, Digest, Header, PeerId, Slot
from p2pnode.storage.spill_file import SpillFile


class Admission(Enum):
    """What to do with a vector that a peer sends."""

    TAKE = "take"
    WAIT = "wait"
    """Leave it on the wire, until its header arrives or its slot comes."""
    DISCARD = "discard"
    """It is here already, or no longer needed."""
    REFUSE = "refuse"
    """No correct peer sends it."""


@dataclass(slots=True)
class _Wanted:
    header: Header
    senders: set[PeerId] = field(default_factory=set)


class VectorStore:
    """The vectors of all slots in the window, which `set_window` moves.

    Args:
        length: numbers of every vector.
        dtype: wire code of the network's vectors.
        spare: peers' vectors of finished slots that stay in memory while new ones arrive; None for all.
        read_own: reads the node's own vector of a finished slot from disk; None keeps them in memory.
        spill: takes evicted vectors of peers, if slow members may need them; None drops them.
    """

    def __init__(
        self,
        length: int,
        dtype: int = FLOAT32,
        spare: int | None = None,
        read_own: Callable[[Slot], WireVector | None] | None = None,
        spill: SpillFile | None = None,
    ) -> None:
        self.length = length
        self.array = ARRAYS[dtype]
        self.nbytes = wire_bytes(length, dtype)
        self._oldest = Slot(0)
        self._horizon = Slot(0)
        self._current = Slot(0)
        self._spare = spare
        self._held: dict[Digest, tuple[Slot, WireVector]] = {}
        self._own: dict[Digest, tuple[Slot, WireVector]] = {}
        self._read_own = read_own
        self._on_disk: dict[Digest, Slot] = {}
        self._spill = spill
        self._read_again: WeakValueDictionary[Digest, WireVector] = WeakValueDictionary()
        self._outcomes: dict[Digest, Vector] = {}
        self._wanted: dict[Digest, _Wanted] = {}
        self.revision = 0
        """Grows whenever `admit` may decide differently about a vector that waits."""
        self._admitted: dict[tuple[PeerId, Digest], Slot] = {}
        """The latest slot for which a peer may send a vector. If it repeats one, no further header will come."""
        self._announced: dict[tuple[PeerId, Digest], Slot] = {}
        """The latest slot for which a peer proposed a vector of its own."""

    def __len__(self) -> int:
        """Vectors in memory."""
        return len(self._held) + len(self._own) + len(self._outcomes)

    def fits(self, vector: NDArray[Any]) -> bool:
        """Whether the vector has the network's length and dtype."""
        return (vector.ndim, vector.nbytes, vector.dtype) == (1, self.nbytes, self.array)

    def put(self, slot: Slot, digest: Digest, vector: WireVector) -> None:
        """Keep a vector that the node proposes in `slot`. It must not change any more."""
        assert self.fits(vector)
        self.revision += 1
        _keep(self._own, slot, digest, vector)

    def keep_computed(self, into: Slot | None, digest: Digest, vector: WireVector | Vector) -> None:
        """Keep a computed vector: a proposal in slot `into`, or for None the outcome of an exchange.

        The store keeps an outcome until the window moves. It is not rounded to the network's dtype, so `get` must not
        return it to a peer that guesses its digest.
        """
        if into is not None:
            self.put(into, digest, vector)
            return
        assert vector.shape == (self.length,)
        assert vector.dtype == np.float32
        self._outcomes = {digest: vector}

    def local_result(self, digest: Digest) -> Vector | None:
        """The outcome of the last exchange."""
        return self._outcomes.get(digest)

    def get(self, digest: Digest) -> WireVector | None:
        held = self._held.get(digest) or self._own.get(digest)
        return held[1] if held is not None else self._from_disk(digest)

    def has(self, digest: Digest) -> bool:
        """Whether `get` returns it, unless the disk lost it."""
        return any(digest in place for place in (self._held, self._own, self._on_disk, self._spill or ()))

    def expect(self, header: Header) -> bool:
        """Admit the vector of this header from its origin. True if it is here already."""
        self.revision += 1
        _remember(self._announced, header.origin, header)
        _remember(self._admitted, header.origin, header)
        if self._keep_here(header.slot, header.digest):
            return True
        wanted = self._wanted.setdefault(header.digest, _Wanted(header))
        if header.slot > wanted.header.slot:
            wanted.header = header
        wanted.senders.add(header.origin)
        return False

    def ask(self, digest: Digest, peer: PeerId) -> Slot | None:
        """Admit a vector from `peer` too. Returns its slot, or None if it is no longer needed."""
        wanted = self._wanted.get(digest)
        if wanted is None:
            return None
        self.revision += 1
        wanted.senders.add(peer)
        _remember(self._admitted, peer, wanted.header)
        return wanted.header.slot

    def awaited(self, origin: PeerId, slot: Slot) -> Header | None:
        """The header of a member's vector of a slot, if the vector is missing."""
        headers = (wanted.header for wanted in self._wanted.values())
        return next((header for header in headers if (header.origin, header.slot) == (origin, slot)), None)

    def announced(self, origin: PeerId, slot: Slot) -> bool:
        """Whether a member proposed a vector for a slot in the window."""
        return any(peer == origin and at == slot for (peer, _), at in self._announced.items())

    def wants(self, digest: Digest, peer: PeerId | None = None) -> bool:
        """Whether a vector is missing, and `peer` may send it if given."""
        wanted = self._wanted.get(digest)
        return wanted is not None and (peer is None or peer in wanted.senders)

    def received_from(self, origin: PeerId) -> list[tuple[Slot, Digest]]:
        """A member's own vectors that it need not send again, with their slots, the latest last."""
        announced = ((slot, digest) for (peer, digest), slot in self._announced.items() if peer == origin)
        return sorted((slot, digest) for slot, digest in announced if digest not in self._wanted)

    def admit(self, peer: PeerId, slot: Slot, digest: Digest, nbytes: int) -> Admission:
        """Decide about a vector of `nbytes` bytes that `peer` sends for a slot.

        A vector that is here is kept for that slot too: its header may still come, and the peer will not send the
        vector again. One that was here and is evicted must not wait: no new header will announce it, so everything that
        the peer sends after it would wait forever.
        """
        if nbytes != self.nbytes:
            return Admission.REFUSE
        wanted = self._wanted.get(digest)
        if wanted is not None and peer in wanted.senders:
            if max(slot, wanted.header.slot) > self._horizon:  # it must be kept for both
                return Admission.WAIT
            self._evict()
            return Admission.TAKE
        if slot < self._oldest:
            return Admission.DISCARD
        if slot <= self._horizon and self._keep_here(slot, digest):
            return Admission.DISCARD
        if slot <= self._admitted.get((peer, digest), Slot(-1)) and self.get(digest) is None:
            return Admission.DISCARD
        return Admission.WAIT

    def take(self, digest: Digest, vector: WireVector, finite: bool | None = None) -> bool:
        """Keep a received vector. False if it is not finite.

        `finite` is the result of `is_finite`, if known.
        """
        self.revision += 1
        wanted = self._wanted.pop(digest, None)
        if wanted is None and self.get(digest) is not None:
            return True
        if not (is_finite(vector) if finite is None else finite):
            return False
        # Without a header its slot has passed since the admission: it is late, which is no fault.
        _keep(self._held, wanted.header.slot if wanted is not None else self._oldest, digest, vector)
        return True

    def set_window(self, before: Slot, own: Slot, horizon: Slot, current: Slot | None = None) -> None:
        """Forget peers' vectors older than `before`, and the node's own older than `own`.

        The store admits vectors of slots from `own` to `horizon`: slow members still need this node's echo for them. It
        may evict peers' vectors older than `current`, the node's slot; None evicts none.
        """
        self.revision += 1
        if own != self._oldest:
            self._admitted = {sent: slot for sent, slot in self._admitted.items() if slot >= own}
            self._announced = {sent: slot for sent, slot in self._announced.items() if slot >= own}
        self._oldest, self._horizon, self._current = own, horizon, current or before
        self._outcomes = {}
        self._held = {digest: held for digest, held in self._held.items() if held[0] >= before}
        self._own = {digest: held for digest, held in self._own.items() if held[0] >= own}
        self._on_disk = {digest: slot for digest, slot in self._on_disk.items() if slot >= own}
        if self._read_own is not None:  # the disk has those of finished slots
            finished = {digest: slot for digest, (slot, _) in self._own.items() if slot < self._current}
            self._on_disk.update(finished)
            self._own = {digest: held for digest, held in self._own.items() if digest not in finished}
        if self._spill is not None:
            self._spill.forget(before)
        self._wanted = {digest: wanted for digest, wanted in self._wanted.items() if wanted.header.slot >= own}

    def _keep_here(self, slot: Slot, digest: Digest) -> bool:
        """Keep a vector for this slot too, if it is here."""
        if self._spill is not None and self._spill.also_for(slot, digest):
            return True
        vector = self.get(digest)
        if vector is None:
            return False
        _keep(self._held, slot, digest, vector)
        return True

    def _from_disk(self, digest: Digest) -> WireVector | None:
        """Read a vector, once for all peers that receive it at the same time."""
        if digest not in self._on_disk and digest not in (self._spill or ()):
            return None
        vector = self._read_again.get(digest)
        if vector is None:
            vector = self._read(digest)
            if vector is None or not self.fits(vector) or digest_of(vector) != digest:
                return None
            self._read_again[digest] = vector
        return vector

    def _read(self, digest: Digest) -> WireVector | None:
        slot = self._on_disk.get(digest)
        if slot is not None and self._read_own is not None:
            return self._read_own(slot)
        return self._spill.get(digest) if self._spill is not None else None

    def _evict(self) -> None:
        """Evict the oldest vector of a finished slot if there are more than `spare`, before another takes memory."""
        old = [(held[0], digest) for digest, held in self._held.items() if held[0] < self._current]
        if self._spare is None or len(old) <= self._spare:
            return
        slot, digest = min(old)
        if self._spill is None or self._spill.put(slot, digest, self._held[digest][1]):
            del self._held[digest]


def _remember(table: dict[tuple[PeerId, Digest], Slot], sender: PeerId, header: Header) -> None:
    sent = (sender, header.digest)
    table[sent] = max(header.slot, table.get(sent, header.slot))


def _keep(table: dict[Digest, tuple[Slot, WireVector]], slot: Slot, digest: Digest, vector: WireVector) -> None:
    """Keep a vector for the latest of its slots."""
    held = table.get(digest)
    table[digest] = (max(slot, held[0]) if held is not None else slot, vector)
