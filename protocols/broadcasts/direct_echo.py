"""Direct echo broadcast: as consistent as signed echo broadcast, one message delay faster, and without its signatures.

    origin: PROPOSAL(header) and the vector → all
    member: on the origin's first header, once its vector has arrived: ECHO(header) → all
    member: on ⌊(n+f)/2⌋+1 echoes of a digest, once the vector has arrived: deliver

Guarantees, for n ≥ 3f+1 over authenticated asynchronous links:

* validity: if the origin is honest, every honest member delivers its header;
* consistency: no two honest members deliver different vectors. Two echo quorums share an honest member, which echoes
  one header only;
* integrity: a member delivers at most once, and only a header that the origin signed;
* availability: at least f+1 honest members of a quorum hold the vector, since members echo only after it arrived.

Not totality: a Byzantine origin may send its vector, and its friends their echoes, to some members only.

Cost: two message delays; n−1 headers, n(n−1) echoes and n−1 vectors.

Source: Bracha and Toueg, "Asynchronous consensus and broadcast protocols", 1985; Cachin, Guerraoui, Rodrigues,
algorithm 3.16 (authenticated echo broadcast). Deviations as in `p2pnode.protocols.broadcasts.reliable`.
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
    """Votes for digests. Only a member's first vote counts, so there are at most n."""

    def __init__(self) -> None:
        self.votes: dict[PeerId, Digest] = {}
        self.count: Counter[Digest] = Counter()

    def add(self, member: PeerId, digest: Digest) -> int:
        """The digest's votes including this one; 0 if this vote does not count."""
        if member in self.votes:
            return 0
        self.votes[member] = digest
        self.count[digest] += 1
        return self.count[digest]


class DirectEchoBroadcast(Broadcast):
    """One instance of direct echo broadcast at one member."""

    consistent = True

    def __init__(self, party: Context, slot: Slot, origin: PeerId) -> None:
        super().__init__(party, slot, origin)
        self._echoes = Tally()
        self._my_echo: SignedHeader | None = None
        self._decided: Digest | None = None
        self._held: set[Digest] = set()

    def _proposed(self, signed: SignedHeader) -> list[Effect]:
        self._held.add(signed.header.digest)
        return self._echo() + self._deliver()  # after a crash, the other members may have echoed it already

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
        """Algs. 3.16, 3.18: echo the first header only, and none once a second one is known."""
        signed = self.signed
        if signed is None or self._my_echo is not None or self._equivocated or signed.header.digest not in self._held:
            return []
        if not self.party.signer.reserve(signed.header.echo()):  # echoed another header before a crash
            return []
        self._my_echo = signed
        return [effects.SendAll(HeaderEcho(signed)), *self._count_echo(self.party.me, signed.header.digest)]

    def _echoed(self, sender: PeerId, signed: SignedHeader) -> list[Effect]:
        """Count an echo even if its signature is invalid: the honest members of a quorum verified the header."""
        if not self._fits(signed.header):
            return self._report_fault(sender, Fault.MALFORMED)
        return self._check_header(sender, signed) + self._count_echo(sender, signed.header.digest)

    def _count_echo(self, member: PeerId, digest: Digest) -> list[Effect]:
        if self._echoes.add(member, digest) < self.party.committee.echo_quorum:
            return []
        return self._quorum_echoed(digest)

    def _quorum_echoed(self, digest: Digest) -> list[Effect]:
        """Alg. 3.16: deliver on more than (n+f)/2 echoes."""
        return self._decide(digest) if self._decided is None else []

    def _decide(self, digest: Digest) -> list[Effect]:
        """Deliver, or fetch the vector: first from members that echoed it, then from all others.

        f+1 honest members hold it, but their echoes may still be on the way.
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
