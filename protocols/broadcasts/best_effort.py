"""Implements best-effort broadcast, the baseline, which does not stop a Byzantine origin from equivocating.

Guarantees, over authenticated links:

* validity: if the origin is honest, every honest member delivers its header;
* integrity: a member delivers at most once, and only a header that the origin signed.

It does not guarantee consistency: two honest members may deliver different headers of a Byzantine origin.

It needs no bound on f. A broadcast takes one message delay, n−1 headers and n−1 vectors.
"""

from p2pnode.protocols.broadcasts.broadcast import Broadcast
from p2pnode.protocols.effects import BroadcastMessage, Deliver, Effect, Proposal, Send, SendVector
from p2pnode.protocols.header import Digest, PeerId, SignedHeader


class BestEffortBroadcast(Broadcast):
    """A broadcast without votes, which delivers the origin's first signed header as soon as its vector has arrived.

    A Byzantine origin can make honest members deliver different vectors.
    """

    def _proposed(self, signed: SignedHeader) -> list[Effect]:
        self.delivered = True
        return [Deliver(signed.header)]

    def handle(self, sender: PeerId, message: BroadcastMessage) -> list[Effect]:
        return [] if self.done else self._take_header(sender, message)

    def payload_received(self, digest: Digest) -> list[Effect]:
        if self.delivered or self.signed is None or self.signed.header.digest != digest:
            return []
        self.delivered = True
        return [Deliver(self.signed.header)]

    def retransmit(self, peer: PeerId) -> list[Effect]:
        if not self.is_origin or self.signed is None:
            return []
        return [SendVector(self.signed.header, peer), Send(peer, Proposal(self.signed))]
