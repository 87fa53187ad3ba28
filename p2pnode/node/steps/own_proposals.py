"""Prepares the node's proposals: rounds, hashes and saves each vector before the node signs it."""

import secrets
from collections.abc import Callable

import numpy as np

from p2pnode.arrays.vectors import Codes, Vector, WireVector, digest_of, to_wire
from p2pnode.monitoring.log import Log
from p2pnode.monitoring.phase_timer import PhaseTimer
from p2pnode.protocols.header import DIGEST_BYTES, Digest, Slot
from p2pnode.storage.checkpoint import Outbox
from p2pnode.storage.vector_store import VectorStore
from p2pnode.updates.chain import Chain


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
        chain: Rounds the proposals of a network with a codec.
    """

    def __init__(
        self,
        outbox: Outbox,
        vectors: VectorStore,
        is_reserved: Callable[[int], bool],
        dtype: int,
        phases: PhaseTimer,
        log: Log,
        chain: Chain | None = None,
    ) -> None:
        self.chain = chain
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

    def prepare(
        self, slot: Slot | None, vector: Vector, *, exact: bool = False
    ) -> tuple[Digest, WireVector | Vector, Codes | None]:
        """Rounds and saves the proposal of a slot, and returns its digest, the vector as it is signed, and its codes.

        If the slot already has a saved vector, it returns that one: after a crash, training again could give another.
        If `slot` is None, no peer will get the vector. It then stays as it is and gets a random digest, because hashing
        can take as long as aggregating. An `exact` proposal gets no codes.
        """
        if slot is None:
            return secrets.token_bytes(DIGEST_BYTES), np.ascontiguousarray(vector), None
        with self._phases.during("journal"):
            saved = self._outbox.get(slot) if slot in self._outbox else None
        if saved is not None and self._vectors.fits(saved):
            (digest, proposal), codes = self._with_digest(saved), None
        else:
            rounded, codes = self._rounded(slot, vector, exact=exact)
            digest, proposal = self._with_digest(rounded)
            with self._phases.during("journal"):
                self._outbox.put(slot, proposal, digest, durable=not self._is_reserved(slot.step))
        if self.chain is not None:
            self.chain.note_proposed(slot, digest, proposal)
        return digest, proposal, codes

    def flush(self) -> None:
        """Makes all saved proposals durable, also those of reserved steps."""
        self._outbox.flush()

    def _rounded(self, slot: Slot, vector: Vector, *, exact: bool) -> tuple[WireVector, Codes | None]:
        def saturated(reason: str) -> None:
            self._log.warning("vector saturated", step=slot.step, reason=reason)

        with self._phases.during("hash"):
            if self.chain is not None and not exact:
                return self.chain.round(slot, vector)
            return to_wire(vector, self._dtype, slot, saturated), None

    def _with_digest(self, vector: WireVector) -> tuple[Digest, WireVector]:
        vector = np.ascontiguousarray(vector)
        with self._phases.during("hash"):
            return digest_of(vector), vector
