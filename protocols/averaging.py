"""Implements averaging agreement: sub-rounds of broadcast, gather and aggregation that bring honest values together.

    for k = 0 … K−1:  broadcast the value; gather n−f values of sub-round k (or a given quorum); value ← their aggregate

The guarantee depends on the aggregation rule and on the broadcast. With the trimmed mean, every coordinate of every
output lies within the range of the honest inputs. Each sub-round shrinks that range by
`Committee.trimmed_mean_contraction`. For rules based on distances the diameter shrinks, by
`minimum_diameter_contraction` or `nearest_neighbour_contraction`.

Source: arXiv 2008.00742 (averaging agreement); with K sub-rounds of nearest-neighbour averaging, arXiv 2209.10931.
"""

from collections.abc import Collection

from p2pnode.protocols.broadcasts.broadcast import Broadcast
from p2pnode.protocols.effects import Aggregate, Deliver, Effect, Gathered, Message
from p2pnode.protocols.errors import UsageError
from p2pnode.protocols.faults import Fault
from p2pnode.protocols.gather import Gather
from p2pnode.protocols.header import Digest, PeerId, SigningRequest, Slot
from p2pnode.protocols.protocol import Context, Protocol


class AveragingAgreement(Protocol[Digest, Message]):
    """One member's part in one averaging agreement, which brings the honest members' vectors closer together.

    In each sub-round, it broadcasts the member's vector, gathers those of the others, and asks the caller to aggregate
    them. It delivers the digest of the last aggregate.

    Args:
        party: The member that this instance acts as.
        first: The slot of the first sub-round.
        sub_rounds: The number of sub-rounds.
        broadcast: The kind of broadcast that carries the vectors.
        quorum: The number of vectors that each sub-round waits for. The default is n−f.
    """

    def __init__(
        self, party: Context, first: Slot, sub_rounds: int, broadcast: type[Broadcast], quorum: int | None = None
    ) -> None:
        super().__init__(party)
        self.slots = tuple(Slot(first.step, first.exchange, k) for k in range(sub_rounds))
        self._gathers = tuple(Gather(party, slot, broadcast, quorum) for slot in self.slots)
        self._sub_round: int | None = None
        self._aggregating = False
        self._finished = False

    @property
    def done(self) -> bool:
        return self._finished and all(gather.done for gather in self._gathers)

    @property
    def missing(self) -> tuple[PeerId, ...]:
        """Returns the members that the current sub-round still waits for, or none if it is not waiting."""
        if self._sub_round is None or self._aggregating or self._finished:
            return ()
        return self._gathers[self._sub_round].missing

    @property
    def last_proposed_slot(self) -> Slot | None:
        """Returns the slot in which this member last proposed a vector, or None before the start."""
        return None if self._sub_round is None else self.slots[self._sub_round]

    def received_from(self, sub_round: int) -> Collection[PeerId]:
        """Returns the members whose vectors of the given sub-round have been delivered to this member."""
        return self._gathers[sub_round].received_from

    def values(self, sub_round: int) -> Gathered:
        """Returns the origin and digest of each vector of the given sub-round that has been delivered so far."""
        return self._gathers[sub_round].values

    def start(self, value: Digest) -> list[Effect]:
        return self._enter(0, value)

    def replay(self, values: tuple[Digest, ...]) -> list[Effect]:
        """Repeats the proposals that this member made before a crash, for peers that still need them.

        `values` has one digest for each sub-round. The instance then requests no aggregate and delivers nothing.

        Raises:
            UsageError: The agreement has already started.
        """
        self._sub_round, self._finished = len(self.slots) - 1, True
        pairs = zip(self._gathers, values, strict=True)
        return [effect for gather, value in pairs for effect in gather.replay(value)]

    def handle(self, sender: PeerId, message: Message) -> list[Effect]:
        if self.done:
            return []
        if not 0 <= message.slot.sub_round < len(self._gathers):
            return self._report_fault(sender, Fault.OUT_OF_TURN)
        return self._collect(self._gathers[message.slot.sub_round].handle(sender, message))

    def payload_received(self, digest: Digest) -> list[Effect]:
        return self._collect([e for gather in self._gathers for e in gather.payload_received(digest)])

    def pending_signatures(self, digest: Digest) -> list[SigningRequest]:
        return [request for gather in self._gathers for request in gather.pending_signatures(digest)]

    def payload_invalid(self, digest: Digest) -> list[Effect]:
        return [e for gather in self._gathers for e in gather.payload_invalid(digest)]

    def aggregated(self, value: Digest) -> list[Effect]:
        """Takes the digest of the requested aggregate, and proposes it in the next sub-round,
        or delivers it at the end.

        Raises:
            UsageError: No aggregate was requested.
        """
        if not self._aggregating:
            raise UsageError(f"the agreement from {self.slots[0]} requested no aggregate")
        assert self._sub_round is not None
        self._aggregating = False
        if self._sub_round + 1 < len(self._gathers):
            return self._enter(self._sub_round + 1, value)
        self._finished = True
        return [Deliver(value)]

    def retransmit(self, peer: PeerId) -> list[Effect]:
        return self._collect([e for gather in self._gathers for e in gather.retransmit(peer)])

    def finalize(self) -> list[Effect]:
        return [e for gather in self._gathers for e in gather.finalize()]

    def _enter(self, sub_round: int, value: Digest) -> list[Effect]:
        self._sub_round = sub_round
        return self._collect(self._gathers[sub_round].start(value))

    def _collect(self, effects: list[Effect]) -> list[Effect]:
        """Returns the effects of a gather, with its output replaced by a request to aggregate the gathered vectors."""
        return [self._request_aggregate(e.value) if isinstance(e, Deliver) else e for e in effects]

    def _request_aggregate(self, gathered: object) -> Effect:
        assert isinstance(gathered, Gathered)
        assert self._sub_round is not None
        self._aggregating = True
        later = self.slots[self._sub_round + 1 :]
        return Aggregate(gathered, later[0] if later else None)
