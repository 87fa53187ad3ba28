"""Defines the messages of the broadcasts, and the effects by which a protocol asks its caller to act.

A protocol's whole output is an ordered list of effects. The *origin* of a vector is the member that broadcasts it.
"""

from dataclasses import dataclass

from p2pnode.protocols.faults import Equivocation, Fault
from p2pnode.protocols.header import Digest, Header, PeerId, Signature, SignedHeader, Slot


@dataclass(frozen=True, slots=True)
class _WithSignedHeader:
    signed: SignedHeader

    @property
    def slot(self) -> Slot:
        return self.signed.header.slot

    @property
    def origin(self) -> PeerId:
        return self.signed.header.origin


@dataclass(frozen=True, slots=True)
class Proposal(_WithSignedHeader):
    """The message by which an origin announces its vector for a slot to all members.

    It holds the signed header only.
    """


@dataclass(frozen=True, slots=True)
class Echo:
    """A member's signed confirmation to an origin that it holds the origin's vector for this slot.

    The member promises to echo no other header of that origin and slot.
    """

    slot: Slot
    origin: PeerId
    signature: Signature


@dataclass(frozen=True, slots=True)
class Certificate(_WithSignedHeader):
    """The proof that a quorum signed one header of a vector. The origin sends it to all, and any member may forward it.

    Args:
        signed: The header with its origin's signature, which counts as the origin's echo.
        echoes: Pairs of another member and its signature on `header.echo()`, in strictly increasing order of the
            members.
    """

    echoes: tuple[tuple[PeerId, Signature], ...]

    def signed_by(self) -> tuple[tuple[PeerId, bytes, Signature], ...]:
        """Returns (member, statement, signature) for every signature in the certificate,
        beginning with the origin's.
        """
        header = self.signed.header
        statement = header.echo().statement
        echoes = tuple((member, statement, signature) for member, signature in self.echoes)
        return ((header.origin, header.proposal().statement, self.signed.signature), *echoes)


@dataclass(frozen=True, slots=True)
class UncertifiedHeader(_WithSignedHeader):
    """The message by which a member shows others a signed header for which it has no certificate.

    A receiver that holds a different header of the same origin and slot can then prove that the origin equivocated.
    """


@dataclass(frozen=True, slots=True)
class HeaderEcho(_WithSignedHeader):
    """A member's confirmation to all others that it holds the vector of this header.

    The member promises to echo no other header of that origin and slot. Only the origin's signature is attached.
    """


@dataclass(frozen=True, slots=True)
class Ready:
    """A member's second vote in reliable broadcast, sent to all others.

    It says that no honest member can deliver another digest for this origin and slot.
    """

    slot: Slot
    origin: PeerId
    digest: Digest


@dataclass(frozen=True, slots=True)
class WitnessReport:
    """The message by which a member tells all others whose vectors it has delivered in this slot.

    `delivered` lists a quorum of members or more, usually n−f, in strictly increasing order.
    """

    slot: Slot
    delivered: tuple[PeerId, ...]


BroadcastMessage = Proposal | Echo | Certificate | UncertifiedHeader | HeaderEcho | Ready
Message = BroadcastMessage | WitnessReport


@dataclass(frozen=True, slots=True)
class Hello:
    """The message by which a member tells a peer that it sends all its messages from step `since` on.

    A member sends it on every new link, and to all peers when it skips steps.
    """

    since: int


@dataclass(frozen=True, slots=True)
class Evidence:
    """The message that carries a proof that a member equivocated, that is, signed two headers for one slot.

    A member sends it to all others, and to each peer on a new link.
    """

    proof: Equivocation


@dataclass(frozen=True, slots=True)
class Send:
    """The effect that asks the caller to send `message` to the member `to`."""

    to: PeerId
    message: Message | Hello | Evidence


@dataclass(frozen=True, slots=True)
class SendAll:
    """The effect that asks the caller to send `message` to the members in `to`, or to all others if `to` is None."""

    message: Message | Hello | Evidence
    to: tuple[PeerId, ...] | None = None


@dataclass(frozen=True, slots=True)
class SendVector:
    """The effect that asks the caller to send the vector of `header` to `to`, or to all others if `to` is None."""

    header: Header
    to: PeerId | None = None


@dataclass(frozen=True, slots=True)
class AcceptVector:
    """The effect that tells the caller to accept the vector that `header` names.

    The caller calls `payload_received(digest)` once the vector has arrived and is valid.
    """

    header: Header


@dataclass(frozen=True, slots=True)
class FetchVector:
    """The effect that asks the caller to request the vector that `header` names from any of `holders`.

    The protocol will deliver the header once the vector has arrived.
    """

    header: Header
    holders: tuple[PeerId, ...]


@dataclass(frozen=True, slots=True)
class Gathered:
    """The vectors that a member has gathered for one slot, as pairs of origin and digest, sorted by origin."""

    slot: Slot
    values: tuple[tuple[PeerId, Digest], ...]


@dataclass(frozen=True, slots=True)
class Deliver:
    """The effect that hands a protocol's result to its caller.

    A broadcast delivers a header, a gather the gathered values, and an averaging agreement the digest of its last
    aggregate.
    """

    value: Header | Gathered | Digest


@dataclass(frozen=True, slots=True)
class Aggregate:
    """The effect that asks the caller to aggregate the gathered vectors by the recipe's rule.

    The caller then calls `aggregated(digest)` with the result's digest. `into` is the slot in which the aggregate will
    be proposed, or None if that is not known yet.
    """

    gathered: Gathered
    into: Slot | None = None

    @property
    def resynchronises(self) -> bool:
        """Returns whether this aggregate replaces the node's stale model.

        In that case the vectors are peers' proposals, and the node proposes their median in the same slot.
        """
        return self.into == self.gathered.slot


@dataclass(frozen=True, slots=True)
class ReportFault:
    """The effect that tells the caller that `peer` misbehaved. `evidence`, if present, convinces third parties too."""

    peer: PeerId
    fault: Fault
    evidence: Equivocation | None = None


type Effect = Send | SendAll | SendVector | AcceptVector | FetchVector | Deliver | Aggregate | ReportFault
