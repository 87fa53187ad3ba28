"""Keeps a node's averaging agreements: one for each exchange of the steps for which the node still answers."""

from collections.abc import Collection
from dataclasses import replace

from p2pnode.protocols.averaging import AveragingAgreement
from p2pnode.protocols.broadcasts.kinds import BROADCASTS
from p2pnode.protocols.effects import Effect, Gathered
from p2pnode.protocols.header import Digest, Header, PeerId, SigningRequest, Slot
from p2pnode.protocols.steps.progress import Progress

type _Key = tuple[int, int]
"""The step and the exchange of an agreement."""


class Agreements:
    """Creates each agreement on its first use, passes it the vectors that it awaits, and drops it when it is old."""

    def __init__(self, progress: Progress) -> None:
        self._progress = progress
        self._running: dict[_Key, AveragingAgreement] = {}
        self._awaiting: dict[Digest, set[_Key]] = {}
        """The agreements that wait for each vector. The same vector may be proposed in several."""

    def __len__(self) -> int:
        return len(self._running)

    def of(self, slot: Slot) -> AveragingAgreement:
        """Returns the agreement to which this slot belongs, and creates it if it is new."""
        key = slot.step, slot.exchange
        if key not in self._running:
            self._running[key] = self._create(Slot(*key))
        return self._running[key]

    def _create(self, first: Slot) -> AveragingAgreement:
        exchange = self._progress.plan.exchanges[first.exchange]
        committee = self._progress.exchanging(first.step)
        party = replace(self._progress.party, committee=committee)
        sub_rounds = exchange.sub_rounds(first.step)
        return AveragingAgreement(party, first, sub_rounds, BROADCASTS[exchange.broadcast], exchange.quorum(committee))

    def retransmit(self, peer: PeerId, since: int) -> list[Effect]:
        """Repeats to a peer what the node has sent it in the step `since` and all later ones."""
        recent = [self._running[key] for key in sorted(self._running) if key[0] >= since]
        return [effect for one in recent if peer in one.party.committee.members for effect in one.retransmit(peer)]

    def retire(self) -> list[Effect]:
        """Drops the agreements of steps that the node no longer retains, and returns their last effects."""
        oldest = self._progress.oldest_retained_step, 0
        self._awaiting = {digest: keys for digest, keys in self._awaiting.items() if max(keys) >= oldest}
        old = sorted(key for key in self._running if key < oldest)
        return [effect for key in old for effect in self._running.pop(key).finalize()]

    # A vector travels apart from its header, and the caller reports it by its digest alone.

    def await_vector(self, header: Header) -> None:
        """Records that the agreement of this header's slot waits for the header's vector."""
        self._awaiting.setdefault(header.digest, set()).add((header.slot.step, header.slot.exchange))

    def vector_received(self, digest: Digest) -> list[Effect]:
        """Reports a valid vector to the agreements that wait for it. They may then echo or deliver it."""
        waiting = self._among(self._awaiting.pop(digest, ()))
        return [effect for one in waiting for effect in one.payload_received(digest)]

    def vector_invalid(self, digest: Digest) -> list[Effect]:
        """Reports a vector with NaN or infinity to the agreements that wait for it. They never echo or deliver it."""
        waiting = self._among(self._awaiting.pop(digest, ()))
        return [effect for one in waiting for effect in one.payload_invalid(digest)]

    def pending_signatures(self, digest: Digest) -> list[SigningRequest]:
        """Returns the echoes that the node will sign if this vector arrives next. The call changes nothing."""
        waiting = self._among(self._awaiting.get(digest, ()))
        return [request for one in waiting for request in one.pending_signatures(digest)]

    def _among(self, keys: Collection[_Key]) -> list[AveragingAgreement]:
        return [self._running[key] for key in sorted(keys) if key in self._running]

    # These methods report how far a slot has come.

    def has_proposed(self, slot: Slot) -> bool:
        """Returns whether this is the latest slot of its exchange in which the node has proposed a vector."""
        agreement = self._running.get((slot.step, slot.exchange))
        return agreement is not None and agreement.last_proposed_slot == slot

    def missing(self, slot: Slot) -> tuple[PeerId, ...]:
        """Returns the members that this slot's agreement waits for, or none if it is not waiting for a quorum."""
        agreement = self._running.get((slot.step, slot.exchange))
        return agreement.missing if agreement is not None else ()

    def received_from(self, slot: Slot) -> Collection[PeerId]:
        """Returns the members whose vectors of this slot are delivered, or none if the slot is no longer retained."""
        agreement = self._running.get((slot.step, slot.exchange))
        return agreement.received_from(slot.sub_round) if agreement is not None else ()

    def gathered(self, slot: Slot) -> Gathered:
        """Returns the origin and digest of each vector that is delivered so far, in the present slot or the next."""
        return self.of(slot).values(slot.sub_round)
