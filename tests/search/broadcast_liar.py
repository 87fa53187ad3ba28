"""The messages that the liar can send in a search of a broadcast, valid and invalid.

The liar signs anything with its own key, and knows every signature that an honest member has made. Honest members also
sign in other slots and networks, so the liar has their signatures on any header that belongs elsewhere. Each invalid
message is a valid one with a single defect, which only one of the protocol's checks can reject.
"""

from dataclasses import dataclass, replace
from functools import cache, cached_property
from itertools import combinations, product

from p2pnode.protocols.effects import Certificate, Echo, HeaderEcho, Proposal, UncertifiedHeader
from p2pnode.protocols.header import BFLOAT16, SignedHeader, Slot
from tests import ideal
from tests.ideal import FIRST, JUNK, A, B

sign = cache(ideal.sign)


@dataclass(frozen=True)
class Cast:
    """The n members of a broadcast with f = 1, of which one lies. A certificate needs `quorum` signers."""

    n: int
    origin: int
    liar: int
    quorum: int

    @cached_property
    def honest(self):
        return tuple(member for member in range(self.n) if member != self.liar)

    @cached_property
    def peers(self):
        """The members other than the origin, with the liar if it is one of them."""
        return tuple(member for member in range(self.n) if member != self.origin)

    @cached_property
    def origin_lies(self):
        return self.origin == self.liar

    @cached_property
    def headers(self):
        """The signed headers of the two vectors. An honest origin signs only that of A."""
        return {digest: ideal.signed(self.origin, digest) for digest in (A, B)}

    def verify(self, member, statement, signature):
        """Finds the key as in a list, so that the signer −1 is a second name of the last member."""
        return signature == sign(range(self.n)[member], statement)


class Liar:
    """Builds the liar's messages.

    The argument `proposed` has the digests whose headers the origin has signed. `echoed` has the (member, digest) pairs
    for which an honest member has signed an echo.
    """

    def __init__(self, cast):
        self.cast = cast
        self.certificates = {
            self._certificate(signed, signers): digest
            for digest, signed in cast.headers.items()
            for signers in self._subsets(cast.peers, cast.quorum - 1, cast.n - 1)
        }
        """The digest of each certificate that is valid once all its signers have signed."""

    def valid_certificates(self, digest, echoed):
        """Returns the certificates that can be made of the honest members' echoes and the liar's own."""
        signers = self._subsets(self._signers(digest, echoed), self.cast.quorum - 1, self.cast.n - 1)
        return [self._certificate(self.cast.headers[digest], some) for some in signers]

    def invalid(self, proposed, echoed):
        """Returns the messages with a defect, other than certificates."""
        messages = []
        for digest, signed in self.cast.headers.items():
            for wrong in (*self._forged(signed, proposed), *self._foreign(signed)):
                messages += [Proposal(wrong), UncertifiedHeader(wrong), HeaderEcho(wrong)]
            signatures = self._false_echoes(self.cast.liar, signed, proposed, echoed)
            signatures += [ideal.echo(member, signed).signature for member, voted in sorted(echoed) if voted == digest]
            messages += [Echo(FIRST, self.cast.origin, signature) for signature in signatures]
        return messages

    def invalid_certificates(self, proposed, echoed):
        """Returns certificates with too few echoes, with one false entry, or with a false header."""
        messages, needed = [], self.cast.quorum - 1
        for digest, signed in self.cast.headers.items():
            signers = self._signers(digest, echoed)
            for wrong in self._foreign(signed):
                others = [member for member in range(self.cast.n) if member != wrong.header.origin]
                messages.append(self._certificate(wrong, others[:needed]))
            for forged, enough in product(self._forged(signed, proposed), combinations(signers, needed)):
                messages.append(self._certificate(forged, enough))
            if digest not in proposed:
                continue
            messages += [self._certificate(signed, few) for few in self._subsets(signers, 0, needed - 1)]
            messages.append(Certificate(signed, tuple((member, JUNK) for member in self.cast.peers[:needed])))
            for few in combinations(signers, needed - 1):
                echoes = self._certificate(signed, few).echoes
                for entry in self._false_entries(signed, few, proposed, echoed):
                    orders = tuple(sorted((*echoes, entry))), (*echoes, entry), (entry, *echoes)
                    messages += [Certificate(signed, order) for order in orders]
        return messages

    def _false_entries(self, signed, signers, proposed, echoed):
        """Returns the entries that could seem to complete a certificate with the echoes of `signers`."""
        cast, entries = self.cast, [(self.cast.n, JUNK)]
        for member in (*signers, cast.liar):  # a signer again, or a lying origin, also under a negative index
            signature = ideal.echo(member, signed).signature
            entries += [(member, signature), (member - cast.n, signature)]
        entries.append((cast.origin, signed.signature))
        for member in cast.peers:
            if member not in signers:
                entries += [(member, false) for false in self._false_echoes(member, signed, proposed, echoed)]
        return entries

    def _false_echoes(self, member, signed, proposed, echoed):
        """Returns signatures that are not the member's echo of this header."""
        other = self.cast.headers[B if signed.header.digest == A else A]
        signatures = [JUNK, *(ideal.echo(member, foreign).signature for foreign in self._foreign(signed))]
        if member == self.cast.liar or (member, other.header.digest) in echoed:
            signatures.append(ideal.echo(member, other).signature)
        if member == self.cast.liar:
            signatures.append(sign(member, signed.header.proposal().statement))
        else:
            signatures.append(ideal.echo(self.cast.liar, signed).signature)
        return signatures

    def _forged(self, signed, proposed):
        """Returns the header with signatures that are not the origin's proposal of it."""
        cast, header = self.cast, signed.header
        signatures = [JUNK, *(foreign.signature for foreign in self._foreign(signed))]
        signatures += [cast.headers[digest].signature for digest in sorted(proposed) if digest != header.digest]
        signatures.append(sign(cast.liar, (header.echo() if cast.origin_lies else header.proposal()).statement))
        return [SignedHeader(header, signature) for signature in signatures]

    def _foreign(self, signed):
        """Returns validly signed headers of the same vector that do not belong to this broadcast."""
        changes = [{"slot": slot} for slot in (Slot(1), Slot(0, 1), Slot(0, 0, 1))]
        changes += [{"network": b"m" * 32}, {"origin": self.cast.peers[-1]}]
        if not self.cast.origin_lies:
            return [ideal.changed(signed, **change) for change in changes]
        changes += [{"dtype": BFLOAT16}, {"length": 2}]
        misnamed = replace(signed.header, origin=self.cast.peers[0])
        signed_by_origin = SignedHeader(misnamed, sign(self.cast.origin, misnamed.proposal().statement))
        return [*(ideal.changed(signed, **change) for change in changes), signed_by_origin]

    def _signers(self, digest, echoed):
        return [member for member in self.cast.peers if member == self.cast.liar or (member, digest) in echoed]

    @staticmethod
    def _certificate(signed, signers):
        return Certificate(signed, tuple((member, sign(member, signed.header.echo().statement)) for member in signers))

    @staticmethod
    def _subsets(members, least, most):
        return [subset for size in range(least, most + 1) for subset in combinations(members, size)]
