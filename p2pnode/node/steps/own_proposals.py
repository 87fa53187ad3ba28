"""Prepares the node's proposals: rounds, hashes and saves each vector before the node signs it."""

import secrets
from collections.abc import Callable

import numpy as np

from p2pnode.arrays.vectors import Vector, WireVector, digest_of, to_wire
from p2pnode.monitoring.log import Log
from p2pnode.monitoring.phase_timer import PhaseTimer
from p2pnode.protocols.header import DIGEST_BYTES, Digest, Slot
from p2pnode.storage.checkpoint import Outbox
from p2pnode.storage.vector_store import VectorStore


class ProposalStore:
    """The node's own vectors. The vector of a slot never changes, even after a crash.

    Args:
        outbox: saves them to disk.
        vectors: the vectors in memory.
        is_reserved: as in `DurableSigner`. Vectors of reserved steps need not outlast a power cut, because the node
            then says nothing more in these.
        dtype: wire code of the type they are sent in.
        phases: measures the phases `hash` and `journal`.
        log: warns of values beyond the range of the type.
    """

    def __init__(
        self,
        outbox: Outbox,
        vectors: VectorStore,
        is_reserved: Callable[[int], bool],
        dtype: int,
        phases: PhaseTimer,
        log: Log,
    ) -> None:
        self._outbox = outbox
        self._vectors = vectors
        self._is_reserved = is_reserved
        self._dtype = dtype
        self._phases = phases
        self._log = log

    def recover(self) -> dict[Slot, Digest]:
        """Load the saved proposals into memory; returns their digests by slot."""
        proposed = {}
        for slot, vector in self._outbox.kept().items():
            if self._vectors.fits(vector):
                proposed[slot] = digest_of(vector)
                self._vectors.put(slot, proposed[slot], vector)
        return proposed

    def prepare(self, slot: Slot | None, vector: Vector) -> tuple[Digest, WireVector | Vector]:
        """Round and save the proposal of a slot.

        Returns the saved vector if there is one: after a crash, training again could give another. Without a slot, the
        vector is not sent to any peer: it stays as it is and gets a random digest, because hashing can take as long as
        aggregating.
        """
        if slot is None:
            return secrets.token_bytes(DIGEST_BYTES), np.ascontiguousarray(vector)
        with self._phases.during("journal"):
            saved = self._outbox.get(slot)
        if saved is not None and self._vectors.fits(saved):
            return self._named(saved)
        digest, rounded = self._named(self._rounded(slot, vector))
        with self._phases.during("journal"):
            self._outbox.put(slot, rounded, digest, durable=not self._is_reserved(slot.step))
        return digest, rounded

    def flush(self) -> None:
        """Make all proposals durable."""
        self._outbox.flush()

    def _rounded(self, slot: Slot, vector: Vector) -> WireVector:
        def saturated(reason: str) -> None:
            self._log.warning("vector saturated", step=slot.step, reason=reason)

        with self._phases.during("hash"):
            return to_wire(vector, self._dtype, slot, saturated)

    def _named(self, vector: WireVector) -> tuple[Digest, WireVector]:
        vector = np.ascontiguousarray(vector)
        with self._phases.during("hash"):
            return digest_of(vector), vector
