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
    """Keeps the vectors that the node proposes. The vector of a slot never changes, even after a crash.

    Args:
        outbox: Saves the vectors to disk.
        vectors: The store of the vectors in memory.
        is_reserved: Returns whether the signer has reserved a step. The vectors of such a step need not outlast a power
            cut, because the node then signs nothing more in it.
        dtype: The wire code of the number type in which the vectors are sent.
        phases: Measures the phases `hash` and `journal`.
        log: Receives a warning if a value is beyond the range of that type.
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
        """Loads the saved proposals into memory after a restart, and returns their digests by slot."""
        proposed = {}
        for slot, vector in self._outbox.kept().items():
            if self._vectors.fits(vector):
                proposed[slot] = digest_of(vector)
                self._vectors.put(slot, proposed[slot], vector)
        return proposed

    def prepare(self, slot: Slot | None, vector: Vector) -> tuple[Digest, WireVector | Vector]:
        """Rounds and saves the proposal of a slot, and returns its digest and the vector as it will be sent.

        If the slot already has a saved vector, it returns that one: after a crash, training again could give another.
        If `slot` is None, no peer will get the vector. It then stays as it is and gets a random digest, because hashing
        can take as long as aggregating.
        """
        if slot is None:
            return secrets.token_bytes(DIGEST_BYTES), np.ascontiguousarray(vector)
        with self._phases.during("journal"):
            saved = self._outbox.get(slot)
        if saved is not None and self._vectors.fits(saved):
            return self._with_digest(saved)
        digest, rounded = self._with_digest(self._rounded(slot, vector))
        with self._phases.during("journal"):
            self._outbox.put(slot, rounded, digest, durable=not self._is_reserved(slot.step))
        return digest, rounded

    def flush(self) -> None:
        """Makes all saved proposals durable, also those of reserved steps."""
        self._outbox.flush()

    def _rounded(self, slot: Slot, vector: Vector) -> WireVector:
        def saturated(reason: str) -> None:
            self._log.warning("vector saturated", step=slot.step, reason=reason)

        with self._phases.during("hash"):
            return to_wire(vector, self._dtype, slot, saturated)

    def _with_digest(self, vector: WireVector) -> tuple[Digest, WireVector]:
        vector = np.ascontiguousarray(vector)
        with self._phases.during("hash"):
            return digest_of(vector), vector
