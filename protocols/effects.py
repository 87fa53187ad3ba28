"""Messages between members, and effects: a protocol's whole output is an ordered list of effects."""

from dataclasses import dataclass
from typing import TypeAlias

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
    """origin → all: this is my vector for the slot."""


@dataclass(frozen=True, slots=True)
class Echo:
    """member → origin: I hold your vector, and echo no other header of yours for this slot."""

    slot: Slot
    origin: PeerId
    signature: Signature


@dataclass(frozen=True, slots=True)
class Certificate(_WithSignedHeader):
    """origin → all: a quorum signed this header. Any member may forward it.

    Args:
        signed: the header. Its signature counts as the origin's echo.
        echoes: (member, signature on `header.echo()`) of other members, strictly increasing.
    """

    echoes: tuple[tuple[PeerId, Signature], ...]

    def signed_by(self) -> tuple[tuple[PeerId, bytes, Signature], ...]:
        """(member, statement, signature) for every signature that makes the certificate valid."""
        header = self.signed.header
        statement = header.echo().statement
        echoes = tuple((member, statement, signature) for member, signature in self.echoes)
        return ((header.origin, header.proposal().statement, self.signed.signature), *echoes)


@dataclass(frozen=True, slots=True)
class UncertifiedHeader(_WithSignedHeader):
    """member → others: I received this header, and no certificate. With a second one it proves equivocation."""


@dataclass(frozen=True, slots=True)
class HeaderEcho(_WithSignedHeader):
    """member → all: I hold the vector, and echo no other header of this origin and slot."""


@dataclass(frozen=True, slots=True)
class Ready:
    """member → all: no honest member can deliver another digest for this origin and slot."""

    slot: Slot
    origin: PeerId
    digest: Digest


@dataclass(frozen=True, slots=True)
class WitnessReport:
    """member → all: I delivered the values of these members for this slot, at least n−f, strictly increasing."""

    slot: Slot
    delivered: tuple[PeerId, ...]


BroadcastMessage: TypeAlias = Proposal | Echo | Certificate | UncertifiedHeader | HeaderEcho | Ready
Message: TypeAlias = BroadcastMessage | WitnessReport


@dataclass(frozen=True, slots=True)
class Hello:
    """member → peer, on every new link, and → all when it skips steps: I send all my messages from step `since` on."""

    since: int


@dataclass(frozen=True, slots=True)
class Evidence:
    """member → all, and to each peer on a new link: this proves that a member equivocated."""

    proof: Equivocation


@dataclass(frozen=True, slots=True)
class Send:
    """Send `message` to one member."""

    to: PeerId
    message: Message | Hello | Evidence


@dataclass(frozen=True, slots=True)
class SendAll:
    """Send `message` to every other member, or to those in `to`."""

    message: Message | Hello | Evidence
    to: tuple[PeerId, ...] | None = None


@dataclass(frozen=True, slots=True)
class SendVector:
    """Send the vector of `header` to `to`; None means every other member."""

    header: Header
    to: PeerId | None = None


@dataclass(frozen=True, slots=True)
class AcceptVector:
    """Accept the vector of `header`, and call `payload_received(digest)` once it has arrived and is valid."""

    header: Header


@dataclass(frozen=True, slots=True)
class FetchVector:
    """Request the vector of `header` from any of `holders`. The protocol will deliver it once it arrives."""

    header: Header
    holders: tuple[PeerId, ...]


@dataclass(frozen=True, slots=True)
class Gathered:
    """The (member, digest) pairs that a member gathered for one slot, sorted by member."""

    slot: Slot
    values: tuple[tuple[PeerId, Digest], ...]


@dataclass(frozen=True, slots=True)
class Deliver:
    """The protocol's output: a header, the gathered values, or the digest of the agreed vector."""

    value: Header | Gathered | Digest


@dataclass(frozen=True, slots=True)
class Aggregate:
    """Aggregate these vectors by the recipe's rule, then call `aggregated(digest)` with the result's digest.

    `into` is the slot for which the aggregate will be proposed; None if not known yet.
    """

    gathered: Gathered
    into: Slot | None = None

    @property
    def resynchronises(self) -> bool:
        """Whether these are peers' proposals, whose median the node proposes in the same slot: its model is stale."""
        return self.into == self.gathered.slot


@dataclass(frozen=True, slots=True)
class ReportFault:
    """`peer` misbehaved. `evidence` convinces third parties, where there is any."""

    peer: PeerId
    fault: Fault
    evidence: Equivocation | None = None


Effect: TypeAlias = Send | SendAll | SendVector | AcceptVector | FetchVector | Deliver | Aggregate | ReportFault
