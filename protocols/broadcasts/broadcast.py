"""Common base of the broadcasts: one signed header per origin and slot, and a proof if there are two."""

from abc import abstractmethod
from typing import ClassVar

from p2pnode.protocols import effects
from p2pnode.protocols.effects import (
    AcceptVector,
    BroadcastMessage,
    Effect,
    Proposal,
    SendVector,
    UncertifiedHeader,
)
from p2pnode.protocols.errors import UsageError
from p2pnode.protocols.faults import Equivocation, Fault
from p2pnode.protocols.header import Digest, Header, PeerId, SignedHeader, Slot
from p2pnode.protocols.protocol import Context, Protocol


class Broadcast(Protocol[Digest, BroadcastMessage]):
    """One origin's broadcast for one slot, at one member. Outputs `Deliver(header)` at most once.

    Every broadcast signs its headers and detects equivocation. Subclasses document their further guarantees.
    """

    consistent: ClassVar[bool] = False
    """Whether no two honest members deliver different headers."""
    total: ClassVar[bool] = False
    """Whether all honest members deliver if one of them does."""

    def __init__(self, party: Context, slot: Slot, origin: PeerId) -> None:
        super().__init__(party)
        self.slot = slot
        self.origin = origin
        self.signed: SignedHeader | None = None
        self.delivered = False
        self._started = False
        self._equivocated = False

    @property
    def done(self) -> bool:
        return self.delivered

    @property
    def is_origin(self) -> bool:
        return self.party.me == self.origin

    def start(self, value: Digest) -> list[Effect]:
        """Propose the origin's vector. Sends nothing if the origin signed another vector here before a crash."""
        if not self.is_origin or self._started:
            raise UsageError(f"only member {self.origin} starts its broadcast for {self.slot}, and once")
        self._started = True
        header = self.party.header(self.origin, self.slot, value)
        signature = self.party.signer.sign(header.proposal())
        if signature is None:
            return self._refused()
        self.signed = SignedHeader(header, signature)
        return [SendVector(header), effects.SendAll(Proposal(self.signed)), *self._proposed(self.signed)]

    @abstractmethod
    def _proposed(self, signed: SignedHeader) -> list[Effect]:
        """Effects that follow the origin's own proposal."""

    def _refused(self) -> list[Effect]:
        """Effects at an origin that proposed another vector before a crash and lost it."""
        return []

    def payload_invalid(self, digest: Digest) -> list[Effect]:
        if self.done or not self._is_first(digest):
            return []
        return self._report_fault(self.origin, Fault.MALFORMED)

    def finalize(self) -> list[Effect]:
        return []

    def _take_header(self, sender: PeerId, message: BroadcastMessage) -> list[Effect]:
        """Handle the two messages that every broadcast has. Any other is a fault."""
        match message:
            case Proposal() if sender != self.origin:
                return self._report_fault(sender, Fault.IMPERSONATED)
            case Proposal(signed) | UncertifiedHeader(signed):
                return self._check_header(sender, signed)
            case _:
                return self._report_fault(sender, Fault.OUT_OF_TURN)

    def _check_header(self, sender: PeerId, signed: SignedHeader) -> list[Effect]:
        """Keep the first valid header. A second one proves that the origin equivocated."""
        header = signed.header
        if self._knows(header) or self._equivocated:
            return []
        if self.is_origin and not self._started:  # signed before a crash; `start` signs it again
            return []
        if not self._fits(header) or not self._verifies(signed):
            return self._report_fault(sender, Fault.MALFORMED)
        if self.signed is None:
            self.signed = signed
            return [AcceptVector(header)]
        self._equivocated = True
        return self._report_fault(self.origin, Fault.EQUIVOCATED, Equivocation.of(self.signed, signed))

    def _is_first(self, digest: Digest) -> bool:
        """Whether this is the digest in the first header."""
        return self.signed is not None and self.signed.header.digest == digest

    def _knows(self, header: Header) -> bool:
        return self.signed is not None and (self.signed.header is header or self.signed.header == header)

    def _fits(self, header: Header) -> bool:
        return self.party.accepts(header) and (header.origin, header.slot) == (self.origin, self.slot)

    def _verifies(self, signed: SignedHeader) -> bool:
        return self.party.verify(self.origin, signed.header.proposal().statement, signed.signature)
