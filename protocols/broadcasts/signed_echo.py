"""Implements signed echo broadcast: no two honest members deliver different vectors, even of a Byzantine origin.

    origin: PROPOSAL(header) and the vector → all
    member: on the origin's first header, once its vector has arrived: ECHO(signature) → origin
    origin: on ⌊(n+f)/2⌋ echoes of other members: CERTIFICATE(header, echoes) → all
    member: on a certificate, once the vector has arrived: deliver

Guarantees, for n ≥ 3f+1 over authenticated asynchronous links:

* validity: if the origin is honest, every honest member delivers its header;
* consistency: no two honest members deliver different vectors. The signers of two certificates for one slot share an
  honest member, which signs or echoes one header only;
* integrity: a member delivers at most once, and only a header that the origin signed;
* availability: at least f+1 honest signers of a certificate hold the vector, since members echo only after it arrived.

It does not guarantee totality: a Byzantine origin may send its certificate to some members only.

A broadcast takes three message delays, n−1 headers, n−1 echoes, n−1 certificates of ⌊(n+f)/2⌋ echoes, and n−1 vectors.

Source: Cachin, Guerraoui, Rodrigues, "Introduction to Reliable and Secure Distributed Programming", algorithm 3.17;
used by MoNNA (arXiv 2209.10931). This code deviates in three ways. Members echo only once they hold the vector, which
gives availability. The certificate carries the digest, not the vector. The origin's signature on its header counts as
its own echo, which saves one signature and n−1 checks per slot.
"""

from itertools import pairwise

from p2pnode.protocols import effects
from p2pnode.protocols.broadcasts.broadcast import Broadcast
from p2pnode.protocols.effects import (
    BroadcastMessage,
    Certificate,
    Deliver,
    Echo,
    Effect,
    FetchVector,
    Proposal,
    Send,
    SendVector,
    UncertifiedHeader,
)
from p2pnode.protocols.faults import Fault
from p2pnode.protocols.header import Digest, Header, PeerId, Signature, SignedHeader, SigningRequest, Slot
from p2pnode.protocols.protocol import Context


class SignedEchoBroadcast(Broadcast):
    """One member's part in a broadcast in which the origin collects a quorum's signatures into a certificate.

    A member delivers only a certified vector, so no two honest members deliver different ones. `quorum` is the number
    of signatures that a certificate needs. It defaults to the echo quorum, and must not be smaller.
    """

    consistent = True

    def __init__(self, party: Context, slot: Slot, origin: PeerId, quorum: int | None = None) -> None:
        super().__init__(party, slot, origin)
        self._quorum = quorum or party.committee.echo_quorum
        self.certificate: Certificate | None = None
        self._my_echo: Signature | None = None
        self._echoes: dict[PeerId, Signature] = {}
        self._early: dict[tuple[PeerId, type], BroadcastMessage] = {}
        """Each peer's first message of each type that reached the origin before `start`, which handles them."""
        self._held: set[Digest] = set()

    def _proposed(self, signed: SignedHeader) -> list[Effect]:
        self._held.add(signed.header.digest)
        return self._certify() + self._handle_early()

    def _refused(self) -> list[Effect]:
        return self._handle_early()

    def _handle_early(self) -> list[Effect]:
        """Handles the messages that reached the origin before it started, even if its signer refused the proposal."""
        return [effect for (member, _), early in self._early.items() for effect in self.handle(member, early)]

    def handle(self, sender: PeerId, message: BroadcastMessage) -> list[Effect]:
        if self.done:
            return []
        # An honest peer sends first only if it received a proposal before the origin crashed.
        if self.is_origin and not self._started:
            self._early.setdefault((sender, type(message)), message)
            return []
        match message:
            case Echo():
                return self._echoed(sender, message)
            case Certificate():
                return self._certified(sender, message)
            case _:
                return self._take_header(sender, message)

    def payload_received(self, digest: Digest) -> list[Effect]:
        if self.done or digest in self._held or not self._wants(digest):
            return []
        self._held.add(digest)
        return self._deliver() if self.certificate is not None else self._echo(digest)

    def pending_signatures(self, digest: Digest) -> list[SigningRequest]:
        if self.certificate is not None or digest in self._held or self._my_echo is not None:
            return []
        return [self.signed.header.echo()] if self.signed is not None and self._may_echo(digest) else []

    def retransmit(self, peer: PeerId) -> list[Effect]:
        if self.signed is None:
            return []
        fetched = self._fetch((peer,)) if self.certificate is not None and not self.delivered else []
        if self.is_origin:
            latest: BroadcastMessage = self.certificate or Proposal(self.signed)
            return [SendVector(self.signed.header, peer), Send(peer, latest), *fetched]
        if peer != self.origin:
            return fetched
        if self.certificate is not None:  # The origin may have lost its certificate in a crash.
            return [Send(peer, self.certificate), *fetched]
        if self._my_echo is not None:
            return [Send(peer, Echo(self.slot, self.origin, self._my_echo))]
        return []

    def finalize(self) -> list[Effect]:
        """Sends the origin's header to all members if this member has no certificate for it.

        A peer that holds a different header can then prove that the origin equivocated.
        """
        if self.is_origin or self.signed is None or self.certificate is not None:
            return []
        return [effects.SendAll(UncertifiedHeader(self.signed))]

    def _wants(self, digest: Digest) -> bool:
        """Returns whether this broadcast needs the vector with this digest: the first header's, or the certified one.

        So the instance tracks at most two vectors.
        """
        certified = self.certificate is not None and self.certificate.signed.header.digest == digest
        return certified or self._is_first(digest)

    def _echo(self, digest: Digest) -> list[Effect]:
        if self.signed is None or not self._may_echo(digest):
            return []
        self._my_echo = self.party.signer.sign(self.signed.header.echo())
        if self._my_echo is None:  # The member echoed another header before a crash, or may have before a power cut.
            return []
        return [Send(self.origin, Echo(self.slot, self.origin, self._my_echo))]

    def _may_echo(self, digest: Digest) -> bool:
        """Returns whether this member may echo the vector with this digest.

        It echoes only another origin's first header, and none once a second one is known (Cachin, Guerraoui, Rodrigues,
        algorithm 3.17).
        """
        return self._is_first(digest) and not self.is_origin and not self._equivocated

    def _echoed(self, sender: PeerId, echo: Echo) -> list[Effect]:
        """Verifies and counts a peer's signed echo at the origin, and certifies the header once a quorum has signed."""
        if not self.is_origin:
            return self._report_fault(sender, Fault.OUT_OF_TURN)
        if self.signed is None or sender in self._echoes:
            return []
        if not self.party.verify(sender, self.signed.header.echo().statement, echo.signature):
            return self._report_fault(sender, Fault.MALFORMED)
        self._echoes[sender] = echo.signature
        return self._certify()

    def _certify(self) -> list[Effect]:
        """Builds the certificate at the origin and sends it to all, once a quorum has signed. The origin is one signer.

        The usual quorum is more than (n+f)/2 members (Cachin, Guerraoui, Rodrigues, algorithm 3.17).
        """
        assert self.signed is not None
        if len(self._echoes) + 1 < self._quorum:
            return []
        self.certificate = Certificate(self.signed, tuple(sorted(self._echoes.items())))
        return [effects.SendAll(self.certificate), *self._complete()]

    def _certified(self, sender: PeerId, certificate: Certificate) -> list[Effect]:
        """Verifies and keeps the first valid certificate that a peer sends, and then delivers or fetches its vector."""
        if self.certificate is not None:
            # A different certificate would need more than f Byzantine members. Its header may still prove equivocation.
            return self._check_header(sender, certificate.signed)
        if not self._holds(certificate):
            return self._report_fault(sender, Fault.MALFORMED)
        out = self._check_header(sender, certificate.signed)
        self.certificate = certificate
        if self.is_origin:  # The origin made this certificate before a crash, and some peers may lack it.
            out.append(effects.SendAll(certificate))
        return out + self._complete()

    def _complete(self) -> list[Effect]:
        """Delivers the certified header if its vector is here, and otherwise requests the vector from the signers.

        The origin is asked last, because it is already sending the vector.
        """
        assert self.certificate is not None
        if delivered := self._deliver():
            return delivered
        signers = (*(member for member, _ in self.certificate.echoes), self.origin)
        return self._fetch(tuple(member for member in signers if member != self.party.me))

    def _fetch(self, holders: tuple[PeerId, ...]) -> list[Effect]:
        assert self.certificate is not None
        return [FetchVector(self.certificate.signed.header, holders)]

    def _holds(self, certificate: Certificate) -> bool:
        """Returns whether a certificate is valid: a quorum of distinct members signed a header that
        fits this broadcast.

        The signature on the header counts as the origin's echo.
        """
        signed, echoes = certificate.signed, certificate.echoes
        members = [member for member, _ in echoes]
        # A strictly increasing order between −1 and n proves that the signers are distinct members. The origin must not
        # be among them, because it would count twice.
        committee, statement = self.party.committee, signed.header.echo().statement
        return (
            len(members) + 1 >= self._quorum
            and all(one < other for one, other in pairwise((-1, *members, committee.n)))
            and self.origin not in members
            and self._fits(signed.header)
            and (signed == self.signed or self._verifies(signed))
            and all(
                self._is_my_echo(signed.header, member, signature) or self.party.verify(member, statement, signature)
                for member, signature in echoes
            )
        )

    def _is_my_echo(self, header: Header, member: PeerId, signature: Signature) -> bool:
        """Returns whether a signature is this member's own echo of the header, which needs no verification."""
        return member == self.party.me and signature == self._my_echo and self._knows(header)

    def _deliver(self) -> list[Effect]:
        assert self.certificate is not None
        header = self.certificate.signed.header
        if header.digest not in self._held:
            return []
        self.delivered = True
        return [Deliver(header)]
