"""Implements shown broadcast: a best-effort broadcast whose receivers compare headers to prove equivocation.

    origin: PROPOSAL(header) and the vector → its receivers
    receiver: on the origin's first header: UNCERTIFIED-HEADER(header) → the next 3 receivers, in an order that all know
    receiver: once the vector has arrived: deliver; on a second header, also later: report both as evidence

Guarantees, over authenticated links, besides validity and integrity of `p2pnode.protocols.broadcasts.best_effort`:

* accountability: if two honest receivers got different headers, an honest one holds the proof, unless 3 Byzantine
  receivers in a row separate them on both sides. That takes 6. In an order drawn at random, with 55 of 1,000 members
  Byzantine and 64 receivers, it happens once in 30,000. Messages that are lost with a link are not repeated.

It does not guarantee consistency: the proof comes after the delivery.

An instance is not done when it has delivered: a second header may come later. The caller drops it with its step.

It needs no bound on f. For r receivers, it takes one message delay, r headers, r vectors and 3r forwarded headers.
"""

from p2pnode.protocols.broadcasts.best_effort import BestEffortBroadcast
from p2pnode.protocols.effects import AcceptVector, BroadcastMessage, Effect, Send, UncertifiedHeader
from p2pnode.protocols.faults import Fault
from p2pnode.protocols.header import PeerId, SignedHeader, Slot
from p2pnode.protocols.protocol import Context

SHOWN_TO = 3
"""The number of other receivers to which each receiver forwards the origin's header, so that they can compare it."""


class ShownBroadcast(BestEffortBroadcast):
    """A broadcast that delivers the origin's first header without votes, and forwards it to a few other receivers.

    It keeps listening after the delivery, because a second header proves that the origin equivocated.
    """

    def __init__(self, party: Context, slot: Slot, origin: PeerId) -> None:
        super().__init__(party, slot, origin)
        self._receivers = party.committee.receivers(origin)

    @property
    def done(self) -> bool:
        return self.delivered and self._equivocated

    def handle(self, sender: PeerId, message: BroadcastMessage) -> list[Effect]:
        if isinstance(message, UncertifiedHeader) and sender not in self._receivers:
            return self._report_fault(sender, Fault.OUT_OF_TURN)
        return super().handle(sender, message)

    def _check_header(self, sender: PeerId, signed: SignedHeader) -> list[Effect]:
        out = super()._check_header(sender, signed)
        is_first = any(isinstance(effect, AcceptVector) for effect in out)
        return out + [Send(peer, UncertifiedHeader(signed)) for peer in self._next_receivers() if is_first]

    def _next_receivers(self) -> tuple[PeerId, ...]:
        if self.is_origin:  # After a restart, the origin may learn its own header from others.
            return ()
        after = self._receivers.index(self.party.me) + 1
        return (self._receivers[after:] + self._receivers[: after - 1])[:SHOWN_TO]
