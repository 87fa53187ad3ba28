"""Implements direct echo broadcast, in which members send unsigned echoes to each other.

It is as consistent as signed echo broadcast, and one message delay faster.

    origin: PROPOSAL(header) and the vector → all
    member: on the origin's first header, once its vector has arrived: ECHO(header) → all
    member: on ⌊(n+f)/2⌋+1 echoes of a digest, once the vector has arrived: deliver

Guarantees, for n ≥ 3f+1 over authenticated asynchronous links:

* validity: if the origin is honest, every honest member delivers its header;
* consistency: no two honest members deliver different vectors. Two echo quorums share an honest member, which echoes
  one header only;
* integrity: a member delivers at most once, and only a header that the origin signed;
* availability: at least f+1 honest members of a quorum hold the vector, since members echo only after it arrived.

It does not guarantee totality: Byzantine members may send the vector and their echoes to some members only.

A broadcast takes two message delays, n−1 headers, n(n−1) echoes and n−1 vectors.

Source: Bracha and Toueg, "Asynchronous consensus and broadcast protocols", 1985; Cachin, Guerraoui, Rodrigues,
algorithm 3.16 (authenticated echo broadcast). `p2pnode.protocols.broadcasts.reliable` lists the deviations from it.
"""

from collections import Counter

from p2pnode.protocols import effects
from p2pnode.protocols.broadcasts.broadcast import Broadcast
from p2pnode.protocols.effects import (
    BroadcastMessage,
    Deliver,
    Effect,
    FetchVector,
    HeaderEcho,
    Proposal,
    Send,
    SendVector,
)
from p2pnode.protocols.faults import Fault
from p2pnode.protocols.header import Digest, PeerId, SignedHeader, Slot
from p2pnode.protocols.protocol import Context


class Tally:
    """A count of the members' votes for digests. Only a member's first vote counts, so it holds at most n votes."""

    def __init__(self) -> None:
        self.votes: dict[PeerId, Digest] = {}
        self.count: Counter[Digest] = Counter()

    def add(self, member: PeerId, digest: Digest) -> int:
        """Records a member's vote, and returns how many votes the digest now has,
        or 0 if the member has voted before.
        """
        if member in self.votes:
            return 0
        self.votes[member] = digest
        self.count[digest] += 1
        return self.count[digest]


class DirectEchoBroadcast(Broadcast):
    """One member's part in a broadcast in which all members echo the origin's header to each other.

    It delivers on a quorum of equal echoes, so no two honest members deliver different vectors.
    """

    consistent = True

    def __init__(self, party: Context, slot: Slot, origin: PeerId) -> None:
        super().__init__(party, slot, origin)
        self._echoes = Tally()
        self._my_echo: SignedHeader | None = None
        self._decided: Digest | None = None
        self._held: set[Digest] = set()

    def _proposed(self, signed: SignedHeader) -> list[Effect]:
        self._held.add(signed.header.digest)
        # After a crash of the origin, the other members may have echoed this header already.
        return self._echo() + self._deliver()

    def handle(self, sender: PeerId, message: BroadcastMessage) -> list[Effect]:
        if self.done:
            return []
        match message:
            case HeaderEcho(signed):
                return self._echoed(sender, signed)
            case _:
                return self._take_header(sender, message)

    def payload_received(self, digest: Digest) -> list[Effect]:
        if self.done or not (self._is_first(digest) or self._decided == digest):
            return []
        self._held.add(digest)
        return self._echo() + self._deliver()

    def retransmit(self, peer: PeerId) -> list[Effect]:
        out: list[Effect] = []
        if self.is_origin and self.signed is not None:
            out += [SendVector(self.signed.header, peer), Send(peer, Proposal(self.signed))]
        if self._my_echo is not None:
            out.append(Send(peer, HeaderEcho(self._my_echo)))
        if self._decided is not None and not self.delivered:
            out.append(self._fetch(self._decided, (peer,)))
        return out

    def _echo(self) -> list[Effect]:
        """Echoes the origin's first header to all members, once, when its vector has arrived.

        It echoes nothing once a second header is known. See algorithms 3.16 and 3.18 of Cachin, Guerraoui and
        Rodrigues.
        """
        signed = self.signed
        if signed is None or self._my_echo is not None or self._equivocated or signed.header.digest not in self._held:
            return []
        # The echo is not signed, but the signer records it. It refuses if the member echoed another header before a
        # crash.
        if not self.party.signer.reserve(signed.header.echo()):
            return []
        self._my_echo = signed
        return [effects.SendAll(HeaderEcho(signed)), *self._count_echo(self.party.me, signed.header.digest)]

    def _echoed(self, sender: PeerId, signed: SignedHeader) -> list[Effect]:
        """Checks the header in a peer's echo, and counts the echo for that header's digest.

        The echo counts even if the origin's signature in it is invalid, because the honest members of a quorum have
        verified the header.
        """
        if not self._fits(signed.header):
            return self._report_fault(sender, Fault.MALFORMED)
        return self._check_header(sender, signed) + self._count_echo(sender, signed.header.digest)

    def _count_echo(self, member: PeerId, digest: Digest) -> list[Effect]:
        if self._echoes.add(member, digest) < self.party.committee.echo_quorum:
            return []
        return self._quorum_echoed(digest)

    def _quorum_echoed(self, digest: Digest) -> list[Effect]:
        """Decides on a digest that more than (n+f)/2 members have echoed (Cachin et al., algorithm 3.16)."""
        return self._decide(digest) if self._decided is None else []

    def _decide(self, digest: Digest) -> list[Effect]:
        """Fixes the digest to deliver, and delivers it if its vector is here. Otherwise it requests the vector.

        It asks the members that echoed the digest first, and then all others: f+1 honest members hold the vector, but
        their echoes may still be on the way.
        """
        self._decided = digest
        if delivered := self._deliver():
            return delivered
        echoed = [member for member, voted in self._echoes.votes.items() if voted == digest]
        others = [member for member in self.party.committee.members if member not in echoed]
        return [self._fetch(digest, tuple(member for member in echoed + others if member != self.party.me))]

    def _fetch(self, digest: Digest, holders: tuple[PeerId, ...]) -> Effect:
        return FetchVector(self.party.header(self.origin, self.slot, digest), holders)

    def _deliver(self) -> list[Effect]:
        if self.delivered or self._decided is None or self._decided not in self._held:
            return []
        self.delivered = True
        return [Deliver(self.party.header(self.origin, self.slot, self._decided))]
