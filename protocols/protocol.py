"""Defines the interface that the broadcasts, gather and averaging agreement share, and the laws that they obey.

One generic test suite (`tests/laws`) checks six laws for each protocol:

* deterministic: the same inputs give the same effects, under any hash seed;
* total: no decoded message raises an exception, from any sender;
* idempotent: a duplicate returns `[]`;
* bounded: the state depends on n, never on traffic;
* innocent: no correct peer is ever reported;
* finished: once `done`, every input returns `[]`.
"""

from abc import ABC, abstractmethod
from dataclasses import dataclass

from p2pnode.protocols.committee import Committee
from p2pnode.protocols.effects import Effect, ReportFault
from p2pnode.protocols.faults import Equivocation, Fault
from p2pnode.protocols.header import Digest, Header, PeerId, Signer, SigningRequest, Slot, Verify


@dataclass(frozen=True, slots=True)
class Context:
    """The identity, committee and keys of one member, which all its protocol instances share.

    Args:
        me: The member's own index.
        committee: The members with which it runs the protocols, and their f.
        network: The hash of the genesis.
        dtype: The code of the element type that every vector must have.
        length: The number of elements that every vector must have.
        signer: The object that signs as `me`.
        verify: The function that checks any member's signature.
    """

    me: PeerId
    committee: Committee
    network: bytes
    dtype: int
    length: int
    signer: Signer
    verify: Verify

    def header(self, origin: PeerId, slot: Slot, digest: Digest) -> Header:
        return Header(self.network, origin, slot, self.dtype, self.length, digest)

    def accepts(self, header: Header) -> bool:
        """Returns whether a header belongs to this network, and names a vector of the expected type and length."""
        return (header.network, header.dtype, header.length) == (self.network, self.dtype, self.length)


class Protocol[Input, Message](ABC):
    """The base class of one member's instance of a protocol: a state machine that turns each input into effects."""

    def __init__(self, party: Context) -> None:
        self.party = party
        self._reported_faults: set[tuple[PeerId, Fault]] = set()

    @property
    @abstractmethod
    def done(self) -> bool:
        """Returns whether this instance has finished, so that the caller may drop it."""

    @abstractmethod
    def start(self, value: Input) -> list[Effect]:
        """Starts the protocol with the member's own value, and returns the first effects.

        Raises:
            UsageError: The instance has already started.
        """

    @abstractmethod
    def handle(self, sender: PeerId, message: Message) -> list[Effect]:
        """Processes a peer's message, and returns the effects.

        The link authenticates `sender`; the content is untrusted.
        """

    @abstractmethod
    def payload_received(self, digest: Digest) -> list[Effect]:
        """Tells the protocol that the vector with this digest has arrived, and returns the effects.

        The caller has checked that the vector is complete, finite and of the model's length.
        """

    def pending_signatures(self, digest: Digest) -> list[SigningRequest]:
        """Returns the statements that this instance will sign if `payload_received(digest)` is its next input.

        It changes no state. The caller can then sign these statements in one batch with others.
        """
        return []

    @abstractmethod
    def payload_invalid(self, digest: Digest) -> list[Effect]:
        """Tells the protocol that the vector with this digest has arrived but is invalid, and returns the effects.

        An invalid vector, such as one that is not finite, counts as never sent.
        """

    @abstractmethod
    def retransmit(self, peer: PeerId) -> list[Effect]:
        """Returns the effects that repeat what `peer` may have missed while its link was down.

        The laws of this module do not apply to this input: it may have effects when it is repeated, and after `done`.
        """

    @abstractmethod
    def finalize(self) -> list[Effect]:
        """Returns the last messages to send when the caller drops this instance before it is done."""

    def _report_fault(self, peer: PeerId, fault: Fault, evidence: Equivocation | None = None) -> list[Effect]:
        """Returns the effect that reports a peer's fault, or nothing if this kind was already reported for this peer.

        So repeated faults take no memory.
        """
        if (peer, fault) in self._reported_faults:
            return []
        self._reported_faults.add((peer, fault))
        return [ReportFault(peer, fault, evidence)]
