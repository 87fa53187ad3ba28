"""Searches all states of `SignedEchoBroadcast`. `tests.search.broadcast` explains states, moves and reductions.

The search checks:

* consistency, integrity, and that no honest member proposes or echoes two headers;
* availability: a member echoes and delivers only what it holds, and a delivery has the honest signers of a quorum;
* that a member keeps only a valid certificate, since it may forward it;
* that no honest member is reported, and that a second header yields a valid proof of equivocation;
* that `pending_signatures` announces exactly what the member then signs;
* progress: all deliver if the origin is honest and has its vector. If it lost the vector, all deliver as soon as one
  member has a certificate. If it lies, each member with a certificate gets the vector and delivers.

Beside the limits of every search of a broadcast, only `early` messages reach the origin before its start, and the only
invalid ones among them have junk signatures. A recovery has no such limit. Any honest peer may forward a signed header
or a valid certificate at any time, which only adds behaviour.
"""

from itertools import product

from p2pnode.protocols.broadcasts.signed_echo import SignedEchoBroadcast
from p2pnode.protocols.effects import Certificate, Echo, HeaderEcho, Proposal, UncertifiedHeader
from tests.ideal import FIRST, JUNK, A, B, echo, ready
from tests.search.broadcast import CALM, EVERYTHING, BroadcastSearch, echo_quorum, lying_origin, lying_peer
from tests.search.broadcast_member import RESTART, Input, describe
from tests.search.broadcast_recovery import ALL_OR_NONE
from tests.search.graph import Broken


class SignedEchoSearch(BroadcastSearch):
    """Signed echo broadcast. A `Cast` with more than an echo quorum passes it on, as a masked round does."""

    name = "signed echo"
    carriers = (Proposal, UncertifiedHeader, Certificate)

    def __init__(self, cast, limits="", exposures=None, early=1):
        super().__init__(cast, limits, exposures)
        self.early = early

    def make(self, party, slot, origin):
        is_usual = self.cast.quorum == echo_quorum(self.cast.n)
        return SignedEchoBroadcast(party, slot, origin, None if is_usual else self.cast.quorum)

    def messages(self, exposure, proposed, echoed):
        cast, from_liar, forwarded = self.cast, [], []
        honest_peers = [peer for peer in cast.peers if peer != cast.liar]
        for digest in sorted(proposed.intersection(exposure.headers)):
            signed, certificates = cast.headers[digest], self.liar.valid_certificates(digest, echoed)
            from_liar += [Proposal(signed), UncertifiedHeader(signed), *certificates]
            forwarded += product(honest_peers, [UncertifiedHeader(signed), *certificates[:1]])
        from_liar += [echo(cast.liar, cast.headers[digest]) for digest in exposure.votes]
        if exposure.invalid:
            junk = tuple((peer, JUNK) for peer in cast.peers)
            from_liar += [
                Echo(FIRST, cast.origin, JUNK),
                *(Certificate(cast.headers[one], junk) for one in sorted(proposed)),
            ]
        return [(cast.liar, message) for message in from_liar] + forwarded

    def invalid_messages(self, proposed, echoed):
        headers = [self.cast.headers[digest] for digest in sorted(proposed)]
        out_of_turn = [kind(signed) for signed in headers for kind in (HeaderEcho, ready)]
        certificates = self.liar.invalid_certificates(proposed, echoed)
        return self.liar.invalid(proposed, echoed) + certificates + out_of_turn

    def check_life(self, life):
        """A round forwards a member's certificate, so an invalid one would get that member reported."""
        kept = life.protocol.certificate
        if kept is not None and kept not in self.liar.certificates:
            raise Broken("innocence", f"keeps the invalid {describe(kept)}")

    def admitted(self, member, life, offer):
        if not member.lives[life].may_start:
            return offer.usual | offer.invalid
        if len(member.lives[life].protocol._early) < self.early:
            return offer.usual
        return offer.usual & member.inputs.set_of([RESTART, Input("start", (A,)), Input("start", (B,))])

    def promise(self, voters):
        if self.cast.quorum > len(self.cast.honest):
            return None
        if voters["lost", A]:
            return ALL_OR_NONE
        return super().promise(voters)


SMALL = (
    SignedEchoSearch(lying_origin(4)),
    SignedEchoSearch(lying_peer(4), "one message before the start"),
    SignedEchoSearch(lying_origin(5), "one header, no restarts", [CALM._replace(invalid=True), CALM, CALM, CALM]),
    SignedEchoSearch(lying_peer(4, quorum=4), "quorum of 4, valid messages, no restarts", [CALM] * 3),
)

LARGE = (
    SignedEchoSearch(lying_origin(4)),
    SignedEchoSearch(lying_peer(4), "two messages before the start", early=2),
    SignedEchoSearch(lying_origin(5)),
    SignedEchoSearch(
        lying_peer(5),
        "faults reach only the origin, no message before its start",
        [EVERYTHING, CALM, CALM, CALM],
        early=0,
    ),
    SignedEchoSearch(lying_origin(6, quorum=5), "quorum of 5, faults reach one member", [EVERYTHING, *[CALM] * 4]),
    SignedEchoSearch(
        lying_peer(6, quorum=5), "quorum of 5, valid messages after the start, no restarts", [CALM] * 5, early=0
    ),
)
