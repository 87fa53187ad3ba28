"""Stores the vectors of the asynchronous recipes by digest, and decides which vectors from peers may take memory.

The store admits a vector only if it has the model's length, and a valid header has announced its digest (`expect`). The
vector must come from its origin, or from a peer that the node has asked for it (`ask`). The node does not read a vector
of a slot that is too far ahead, so that vector waits in its sender's memory.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from enum import Enum
from typing import Any
from weakref import WeakValueDictionary

import numpy as np
from numpy.typing import NDArray

from p2pnode.arrays.vectors import ARRAYS, Codes, Vector, WireVector, digest_of, is_finite, wire_bytes
from p2pnode.protocols.header import FLOAT32, Digest, Header, PeerId, Slot
from p2pnode.storage.spill_file import SpillFile

CODES_VECTORS_MAX = 2
"""Codes outlive their vector until the later ones take the memory of so many whole vectors.

While a peer receives one whole vector, the node may send as many bytes in codes. That peer needs them all to catch up.
"""


class Admission(Enum):
    """The decision about a vector that a peer is about to send, which a node makes before it allocates any memory."""

    TAKE = "take"
    """The node receives the vector now."""
    WAIT = "wait"
    """The node leaves the vector unread on the link, until the vector's header arrives or its slot is near enough."""
    DISCARD = "discard"
    """The node discards the vector's bytes without blaming the peer, because it has the vector or does not need it."""
    REFUSE = "refuse"
    """The node refuses the vector as a fault of the peer, because no honest peer sends such a vector."""


@dataclass(slots=True)
class _Wanted:
    """A vector that was announced and is still missing: its latest header, and the peers that may send it."""

    header: Header
    senders: set[PeerId] = field(default_factory=set)


class VectorStore:
    """A node's store of its own vectors and its peers' vectors, by digest.

    The store also decides which incoming vectors the node receives. It keeps only the vectors of a window of slots,
    which `set_window` moves forward.

    Args:
        length: the number of elements in every vector.
        dtype: the code by which headers name the dtype of the network's vectors.
        spare: the number of peers' vectors of finished slots that may stay in memory. Above it, each newly admitted
            vector evicts the oldest one. None keeps them all.
        read_own: a function that reads the node's own vector of a finished slot from disk. With None, these vectors
            stay in memory.
        spill: the file that takes the peers' evicted vectors, if slow members may still need them. With None, evicted
            vectors are dropped.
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
        self.codes: dict[tuple[Slot, Digest], Codes] = {}
        """The codes of the node's own recent proposals, by the slot and the digest of each, the oldest first."""
        self._read_own = read_own
        self._on_disk: dict[Digest, Slot] = {}
        self._spill = spill
        self._read_again: WeakValueDictionary[Digest, WireVector] = WeakValueDictionary()
        self._outcomes: dict[Digest, Vector] = {}
        self._wanted: dict[Digest, _Wanted] = {}
        self.change_count = 0
        """This counter grows whenever `admit` may decide differently about a vector that it has postponed."""
        self._admitted: dict[tuple[PeerId, Digest], Slot] = {}
        """The latest slot for which a peer was allowed to send a vector, by peer and digest.

        If the peer sends that vector again, no further header will announce it, so `admit` must not wait for one.
        """
        self._announced: dict[tuple[PeerId, Digest], Slot] = {}
        """The latest slot for which a peer has proposed a vector of its own, by peer and digest."""

    def __len__(self) -> int:
        """Returns the number of vectors that the store holds in memory, without those on disk."""
        return len(self._held) + len(self._own) + len(self._outcomes)

    def fits(self, vector: NDArray[Any]) -> bool:
        """Returns whether an array is flat, and has the length and the dtype of the network's vectors."""
        return (vector.ndim, vector.nbytes, vector.dtype) == (1, self.nbytes, self.array)

    def put(self, slot: Slot, digest: Digest, vector: WireVector, codes: Codes | None = None) -> None:
        """Stores the node's own vector, which it proposes in `slot`, with its codes if it has any.

        The caller must not change the array afterwards.
        """
        assert self.fits(vector)
        self.change_count += 1
        _keep(self._own, slot, digest, vector)
        if codes is not None:
            self.codes[slot, digest] = codes

    def keep_computed(
        self, into: Slot | None, digest: Digest, vector: WireVector | Vector, codes: Codes | None = None
    ) -> None:
        """Stores a vector that the node has computed, either as its proposal for the slot `into` or as a local result.

        If `into` is None, the vector is the float32 outcome of an exchange. The store keeps only the latest outcome,
        and only until the window moves. An outcome is not rounded to the network's dtype, so `get` must not return it
        to a peer that guesses its digest. Only `local_result` returns it.
        """
        if into is not None:
            self.put(into, digest, vector, codes)
            return
        assert vector.shape == (self.length,)
        assert vector.dtype == np.float32
        self._outcomes = {digest: vector}

    def local_result(self, digest: Digest) -> Vector | None:
        """Returns the float32 vector that the node computed in its last exchange, if it has this digest.

        Otherwise it returns None.
        """
        return self._outcomes.get(digest)

    def get(self, digest: Digest) -> WireVector | None:
        """Returns the node's or a peer's vector with this digest, from memory or disk, or None if there is none."""
        held = self._held.get(digest) or self._own.get(digest)
        return held[1] if held is not None else self._from_disk(digest)

    def has(self, digest: Digest) -> bool:
        """Returns whether the store holds the vector with this digest, in memory or on disk.

        It does not read the disk, so `get` may still return None if the disk has lost the vector.
        """
        return any(digest in place for place in (self._held, self._own, self._on_disk, self._spill or ()))

    def expect(self, header: Header) -> bool:
        """Records that a valid header has announced a vector, so that the header's origin may now send that vector.

        It returns True if the store has the vector already, and False if the vector must still arrive.
        """
        self.change_count += 1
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
        """Allows `peer` to send a missing vector, besides its origin, because the node is about to request it there.

        It returns the vector's slot, or None if the node does not need the vector any more.
        """
        wanted = self._wanted.get(digest)
        if wanted is None:
            return None
        self.change_count += 1
        wanted.senders.add(peer)
        _remember(self._admitted, peer, wanted.header)
        return wanted.header.slot

    def awaited(self, origin: PeerId, slot: Slot) -> Header | None:
        """Returns the header of the vector that `origin` has announced for this slot, if that vector is still missing.

        It returns None if the vector has arrived, or was not announced.
        """
        headers = (wanted.header for wanted in self._wanted.values())
        return next((header for header in headers if (header.origin, header.slot) == (origin, slot)), None)

    def awaited_origins(self, first: Slot) -> set[PeerId]:
        """Returns the origins of the vectors that are missing in the slot `first`, or that it admits for a later one.

        Those of a later sub-round may only be offered, and then do not travel before the node gets there.
        """
        headers = (one.header for one in self._wanted.values() if first <= one.header.slot <= self._horizon)
        return {header.origin for header in headers if header.slot == first or header.slot.sub_round == 0}

    def announced(self, origin: PeerId, slot: Slot) -> bool:
        """Returns whether `origin` has announced a vector for this slot. Slots that have left the window give False."""
        return any(peer == origin and at == slot for (peer, _), at in self._announced.items())

    def has_header(self, origin: PeerId, slot: Slot, digest: Digest) -> bool:
        """Returns whether `origin` has announced this vector for this slot or a later one."""
        return slot <= self._announced.get((origin, digest), Slot(-1))

    def wants(self, digest: Digest, peer: PeerId | None = None) -> bool:
        """Returns whether the vector with this digest is announced and still missing.

        If `peer` is given, that peer must also be allowed to send the vector.
        """
        wanted = self._wanted.get(digest)
        return wanted is not None and (peer is None or peer in wanted.senders)

    def received_from(self, origin: PeerId) -> list[tuple[Slot, Digest]]:
        """Returns the slot and the digest of each vector that `origin` has proposed and need not send again.

        The list is sorted by slot, so the latest vector comes last.
        """
        announced = ((slot, digest) for (peer, digest), slot in self._announced.items() if peer == origin)
        return sorted((slot, digest) for slot, digest in announced if digest not in self._wanted)

    def admit(self, peer: PeerId, slot: Slot, digest: Digest, nbytes: int) -> Admission:
        """Decides whether the node receives, postpones, discards or refuses a vector that `peer` is about to send.

        `nbytes` is the vector's size, and `slot` is the slot for which the peer sends it. The node receives only
        announced vectors of the right size, from a peer that may send them, and for slots that are not too far ahead.
        Before the answer `TAKE`, the store may evict an old vector to make room.
        """
        if nbytes != self.nbytes:
            return Admission.REFUSE
        wanted = self._wanted.get(digest)
        if wanted is not None and peer in wanted.senders:
            # The vector must be kept for the sender's slot and for the header's, so both must be in the window.
            if max(slot, wanted.header.slot) > self._horizon:
                return Admission.WAIT
            self.make_room()
            return Admission.TAKE
        if slot < self._oldest:
            return Admission.DISCARD
        # A vector that is here already is kept for this slot too. Its header may still come, and the peer will not send
        # the vector again.
        if slot <= self._horizon and self._keep_here(slot, digest):
            return Admission.DISCARD
        # A vector that was here and has been evicted must not wait. No new header will announce it, so everything that
        # the peer sends after it would wait forever.
        if slot <= self._admitted.get((peer, digest), Slot(-1)) and self.get(digest) is None:
            return Admission.DISCARD
        return Admission.WAIT

    def take(self, digest: Digest, vector: WireVector, finite: bool | None = None) -> bool:
        """Stores a vector that has arrived from a peer, unless it contains NaN or infinity.

        It returns False for such a vector, and True otherwise. The caller must have checked the vector against
        `digest`. `finite` is the result of `is_finite` for the vector, or None if this method must compute it.
        """
        self.change_count += 1
        wanted = self._wanted.pop(digest, None)
        if wanted is None and self.get(digest) is not None:
            return True
        if not (is_finite(vector) if finite is None else finite):
            return False
        # If no header is left, the vector's slot has passed since its admission. It is only late, which is no fault.
        _keep(self._held, wanted.header.slot if wanted is not None else self._oldest, digest, vector)
        return True

    def keep_if_missing(self, digest: Digest, vector: WireVector) -> bool:
        """Stores a finite vector that the node has decoded or computed, if it is missing. Returns whether it was."""
        wanted = self._wanted.pop(digest, None)
        if wanted is not None:
            self.change_count += 1
            _keep(self._held, wanted.header.slot, digest, vector)
        return wanted is not None

    def set_window(self, before: Slot, own: Slot, horizon: Slot, current: Slot | None = None) -> None:
        """Moves the window of slots for which the store keeps and admits vectors, and forgets older vectors.

        Args:
            before: the oldest slot for which the store keeps the peers' vectors.
            own: the oldest slot for which the store keeps the node's own vectors. It also admits peers' vectors from
                this slot on, because slow members still need this node's echo for them.
            horizon: the latest slot for which the store admits vectors.
            current: the slot that the node is in. The store may evict peers' vectors of earlier slots from memory. With
                None, it evicts no vector of the slot `before` or a later one.
        """
        self.change_count += 1
        if own != self._oldest:
            self._admitted = {sent: slot for sent, slot in self._admitted.items() if slot >= own}
            self._announced = {sent: slot for sent, slot in self._announced.items() if slot >= own}
        self._oldest, self._horizon, self._current = own, horizon, current or before
        self._outcomes = {}
        self._held = {digest: held for digest, held in self._held.items() if held[0] >= before}
        self._own = {digest: held for digest, held in self._own.items() if held[0] >= own}
        self._on_disk = {digest: slot for digest, slot in self._on_disk.items() if slot >= own}
        # The disk has the node's own vectors of finished slots, so they can leave the memory.
        if self._read_own is not None:
            finished = {digest: slot for digest, (slot, _) in self._own.items() if slot < self._current}
            self._on_disk.update(finished)
            self._own = {digest: held for digest, held in self._own.items() if digest not in finished}
        if self._spill is not None:
            self._spill.forget(before)
        self._wanted = {digest: wanted for digest, wanted in self._wanted.items() if wanted.header.slot >= own}
        self._forget_codes()

    def _forget_codes(self) -> None:
        nbytes = 0
        for (slot, digest), codes in reversed([*self.codes.items()]):
            is_base = slot.sub_round == 0
            nbytes += codes.nbytes * is_base
            if slot < self._oldest and not (is_base and nbytes <= CODES_VECTORS_MAX * self.nbytes):
                del self.codes[slot, digest]

    def _keep_here(self, slot: Slot, digest: Digest) -> bool:
        """Marks a stored vector as needed for this slot too, so that it stays as long as that slot does.

        It returns whether the store has the vector.
        """
        if self._spill is not None and self._spill.also_for(slot, digest):
            return True
        vector = self.get(digest)
        if vector is None:
            return False
        _keep(self._held, slot, digest, vector)
        return True

    def _from_disk(self, digest: Digest) -> WireVector | None:
        """Returns the vector with this digest from disk, or None if it is not there or does not match its digest.

        While a caller holds the array, later calls return the same one. So peers that receive the vector at the same
        time share one copy.
        """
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

    def make_room(self) -> None:
        """Evicts the oldest of the peers' vectors of finished slots from memory, if there are more than `spare`.

        The vector moves to the spill file if the store has one. `admit` calls this before a new vector takes memory.
        """
        old = [(held[0], digest) for digest, held in self._held.items() if held[0] < self._current]
        if self._spare is None or len(old) <= self._spare:
            return
        slot, digest = min(old)
        # If the spill file cannot take the vector, it stays in memory, because slow members may still need it.
        if self._spill is None or self._spill.put(slot, digest, self._held[digest][1]):
            del self._held[digest]


def _remember(table: dict[tuple[PeerId, Digest], Slot], sender: PeerId, header: Header) -> None:
    """Records in `table` the header's slot for this sender and the header's digest, unless a later slot is recorded."""
    sent = (sender, header.digest)
    table[sent] = max(header.slot, table.get(sent, header.slot))


def _keep(table: dict[Digest, tuple[Slot, WireVector]], slot: Slot, digest: Digest, vector: WireVector) -> None:
    """Stores a vector in `table` under its digest, together with the latest slot for which the vector is needed."""
    held = table.get(digest)
    table[digest] = (max(slot, held[0]) if held is not None else slot, vector)
