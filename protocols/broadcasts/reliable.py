"""Implements reliable broadcast: if one honest member delivers a vector, every honest member delivers the same one.

    origin: PROPOSAL(header) and the vector → all
    member: on the origin's first header, once its vector has arrived: ECHO(header) → all
    member: on ⌊(n+f)/2⌋+1 echoes or f+1 readies of a digest: READY(digest) → all, once
    member: on 2f+1 readies of a digest, once the vector has arrived: deliver

Guarantees, for n ≥ 3f+1 over authenticated asynchronous links:

* validity: if the origin is honest, every honest member delivers its header;
* consistency: no two honest members deliver different vectors. Two echo quorums share an honest member, which echoes
  one header only, so honest members become ready for one digest at most;
* totality: of 2f+1 readies, f+1 are honest and reach every honest member. All of them become ready, which makes 2f+1;
* integrity: a member delivers at most once, and only a header that the origin signed;
* availability: a member that delivers can fetch the vector. Some honest member became ready on a quorum of echoes, and
  f+1 of those came from honest members that hold it.

A broadcast takes three message delays, n−1 headers, n(n−1) echoes, n(n−1) readies and n−1 vectors.

A restarted member learns from its signer which header it echoed and which digest it was ready for, and repeats its
READY. So totality survives crashes as long as one member keeps the vector.

Source: Bracha, "Asynchronous Byzantine agreement protocols", 1987; Cachin, Guerraoui, Rodrigues, algorithm 3.18
(authenticated double-echo). This code deviates in three ways. Messages carry digests, not vectors. Members echo only
once they hold the vector, which gives availability. Echoes carry the signed header, so two echoes can prove that the
origin equivocated.
"""

from p2pnode.protocols import effects
from p2pnode.protocols.broadcasts.direct_echo import DirectEchoBroadcast, Tally
from p2pnode.protocols.effects import BroadcastMessage, Effect, Ready, Send
from p2pnode.protocols.header import Digest, PeerId, SigningRequest, Slot
from p2pnode.protocols.protocol import Context


class ReliableBroadcast(DirectEchoBroadcast):
    """One member's part in Bracha's reliable broadcast: if one honest member delivers a vector, all deliver that one.

    It extends direct echo broadcast by a second vote, READY.
    """

    total = True

    def __init__(self, party: Context, slot: Slot, origin: PeerId) -> None:
        super().__init__(party, slot, origin)
        self._readies = Tally()
        self._my_ready: Digest | None = None
        self._ready_key = f"ready {origin} {slot.slot_key}"
        self._ready_before_crash = party.signer.reserved(self._ready_key)

    def handle(self, sender: PeerId, message: BroadcastMessage) -> list[Effect]:
        if self.done:
            return []
        out = self._restore_ready()
        match message:
            case Ready(digest=digest):
                return out + self._count_ready(sender, digest)
            case _:
                return out + super().handle(sender, message)

    def retransmit(self, peer: PeerId) -> list[Effect]:
        out = self._restore_ready() + super().retransmit(peer)
        if self._my_ready is not None:
            out.append(Send(peer, Ready(self.slot, self.origin, self._my_ready)))
        return out

    def _restore_ready(self) -> list[Effect]:
        """Repeats the READY vote that the signer recorded before a crash,
        if there is one and it was not yet repeated.
        """
        before = self._ready_before_crash
        return self._become_ready(before) if before is not None and not self.done else []

    def _quorum_echoed(self, digest: Digest) -> list[Effect]:
        """Votes READY for a digest that more than (n+f)/2 members have echoed (Cachin et al., algorithm 3.18)."""
        return self._become_ready(digest)

    def _count_ready(self, member: PeerId, digest: Digest) -> list[Effect]:
        """Counts a member's READY vote. On f+1 votes for a digest, this member votes for it too; on 2f+1, it delivers.

        See algorithm 3.18 of Cachin, Guerraoui and Rodrigues.
        """
        count, out = self._readies.add(member, digest), []
        if count >= self.party.committee.ready_amplification_quorum:
            out = self._become_ready(digest)
            # The member's own vote may have raised the count.
            count = self._readies.count[digest]
        if count >= self.party.committee.ready_quorum and self._decided is None:
            out += self._decide(digest)
        return out

    def _become_ready(self, digest: Digest) -> list[Effect]:
        """Sends this member's only READY vote to all. The signer records it, so no other one follows after a crash."""
        request = SigningRequest(self.slot.step, self._ready_key, digest)
        if self._my_ready is not None or not self.party.signer.reserve(request):
            return []
        self._my_ready = digest
        return [effects.SendAll(Ready(self.slot, self.origin, digest)), *self._count_ready(self.party.me, digest)]
