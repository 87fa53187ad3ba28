"""Defines the base class of the broadcasts.

It keeps one signed header of an origin, and reports a second as a proof.
"""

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
    """One member's part in the broadcast of one origin's vector for one slot.

    It outputs `Deliver(header)` at most once.

    Every broadcast signs its headers and detects equivocation. Subclasses document their further guarantees.
    """

    consistent: ClassVar[bool] = False
    """True if this kind of broadcast guarantees that no two honest members deliver different headers."""
    total: ClassVar[bool] = False
    """True if this kind of broadcast guarantees that all honest members deliver if one of them does."""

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
        """Signs a header for the origin's vector, whose digest is `value`, and sends both to all members.

        It proposes nothing if the origin signed another vector for this slot before a crash.

        Raises:
            UsageError: This member is not the origin, or has started before.
        """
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
        """Returns the effects that follow at the origin once it has signed and sent its own header."""

    def _refused(self) -> list[Effect]:
        """Returns the effects at an origin that cannot propose, because it signed another vector before a crash."""
        return []

    def payload_invalid(self, digest: Digest) -> list[Effect]:
        if self.done or not self._is_first(digest):
            return []
        return self._report_fault(self.origin, Fault.MALFORMED)

    def finalize(self) -> list[Effect]:
        return []

    def _take_header(self, sender: PeerId, message: BroadcastMessage) -> list[Effect]:
        """Handles `Proposal` and `UncertifiedHeader`, which every broadcast has.

        Reports any other message as a fault.
        """
        match message:
            case Proposal() if sender != self.origin:
                return self._report_fault(sender, Fault.IMPERSONATED)
            case Proposal(signed) | UncertifiedHeader(signed):
                return self._check_header(sender, signed)
            case _:
                return self._report_fault(sender, Fault.OUT_OF_TURN)

    def _check_header(self, sender: PeerId, signed: SignedHeader) -> list[Effect]:
        """Verifies a signed header, and keeps it if it is the origin's first for the slot.

        A second, different header is reported as proof that the origin equivocated. An invalid one is the sender's
        fault.
        """
        header = signed.header
        if self._knows(header) or self._equivocated:
            return []
        # The origin signed this header before a crash, and `start` will sign it again.
        if self.is_origin and not self._started:
            return []
        # The fault is the sender's, because anyone can make up an invalid header in the origin's name.
        if not self._fits(header) or not self._verifies(signed):
            return self._report_fault(sender, Fault.MALFORMED)
        if self.signed is None:
            self.signed = signed
            return [AcceptVector(header)]
        self._equivocated = True
        return self._report_fault(self.origin, Fault.EQUIVOCATED, Equivocation.of(self.signed, signed))

    def _is_first(self, digest: Digest) -> bool:
        """Returns whether `digest` is the one in the first valid header that this member has from the origin."""
        return self.signed is not None and self.signed.header.digest == digest

    def _knows(self, header: Header) -> bool:
        return self.signed is not None and (self.signed.header is header or self.signed.header == header)

    def _fits(self, header: Header) -> bool:
        """Returns whether a header has this broadcast's network, origin and slot, and the expected type and length."""
        return self.party.accepts(header) and (header.origin, header.slot) == (self.origin, self.slot)

    def _verifies(self, signed: SignedHeader) -> bool:
        return self.party.verify(self.origin, signed.header.proposal().statement, signed.signature)
