"""Shown broadcast: best-effort broadcast whose receivers show each other the headers, so that equivocation is proven.

    origin: PROPOSAL(header) and the vector → its receivers
    receiver: on the origin's first header: UNCERTIFIED-HEADER(header) → the next 3 receivers, in an order that all know
    receiver: once the vector has arrived: deliver; on a second header, also later: report both as evidence

Guarantees, over authenticated links, besides validity and integrity of `p2pnode.protocols.broadcasts.best_effort`:

* accountability: if two honest receivers got different headers, an honest one holds the proof, unless 3 Byzantine
  receivers in a row separate them on both sides. That takes 6. In an order drawn at random, with 55 of 1,000 members
  Byzantine and 64 receivers, it happens once in 30,000. Messages that are lost with a link are not repeated.

Not consistency: the proof comes after the delivery.

An instance is not done when it has delivered: a second header may come later. The caller drops it with its step.

Bound: none. Cost: one message delay; for r receivers r headers, r vectors and 3r forwarded headers per broadcast.
"""

from p2pnode.protocols.broadcasts.best_effort import BestEffortBroadcast
from p2pnode.protocols.effects import AcceptVector, BroadcastMessage, Effect, Send, UncertifiedHeader
from p2pnode.protocols.faults import Fault
from p2pnode.protocols.header import PeerId, SignedHeader, Slot
from p2pnode.protocols.protocol import Context

SHOWN_TO = 3
"""Receivers to which each one shows a header."""


class ShownBroadcast(BestEffortBroadcast):
    """Delivers like best-effort broadcast, and keeps listening for a second header."""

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
        if self.is_origin:  # after a restart it may learn its own header from others
            return ()
        after = self._receivers.index(self.party.me) + 1
        return (self._receivers[after:] + self._receivers[: after - 1])[:SHOWN_TO]
