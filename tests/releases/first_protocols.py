"""A program for the first release's package `protocols`: four members gather values over signed echoes."""

from collections import deque
from hashlib import blake2b

from protocols.plain import Plain
from protocols.signed_echo import SignedEcho

from protocols.committee import Bound, Committee, gathering
from protocols.effects import Broadcast, Deliver, Send
from protocols.gather import Gather
from protocols.header import FLOAT32, Claim, Slot
from protocols.protocol import Party


def signature(member, statement):
    return blake2b(bytes([member]) + statement).digest()


class Signer:
    def __init__(self, me):
        self.me, self.places = me, {}

    def sign(self, claim):
        return signature(self.me, claim.statement) if self.promise(claim) else None

    def promise(self, claim):
        return self.places.setdefault(claim.place, claim.statement) == claim.statement

    def promised(self, place):
        return self.places.get(place)


class Counting(Gather):
    arrivals = 0

    def arrived(self, digest):
        self.arrivals += 1
        return super().arrived(digest)


def party(me):
    return Party(me, Committee(4, 1), b"n" * 32, FLOAT32, 1, Signer(me), lambda *of: signature(*of[:2]) == of[2])


values = [bytes([member]) * 32 for member in range(4)]
members = [Counting(party(me), Slot(0), SignedEcho, 4) for me in range(4)]
effects = deque((me, effect) for me, member in enumerate(members) for effect in member.start(values[me]))
gathered = set()
while effects:
    sender, effect = effects.popleft()
    if isinstance(effect, Deliver):
        gathered.add(sender)
    elif isinstance(effect, Send | Broadcast):
        for to in [effect.to] if isinstance(effect, Send) else set(range(4)) - {sender}:
            effects.extend((to, one) for one in members[to].handle(sender, effect.message))
            effects.extend((to, one) for one in members[to].arrived(values[sender]))
assert gathered == {0, 1, 2, 3}
assert all(sorted(member.here) == [0, 1, 2, 3] and member.arrivals for member in members)

plain = Plain(party(0), Slot(0), 0)
assert plain.mine
assert plain.claims(values[0]) == plain.resume(1) == plain.close() == []
assert party(0).admits(party(1).header(1, Slot(0), values[0]))
assert (Committee(4, 1).one_honest, Committee(3, 1).echo_broadcast_lives) == (2, False)
assert Bound(per_liar=3, spare=1, source="").per_liar == 3
assert gathering(per_liar=2, spare=1, source="") == gathering(2, 1, "")
assert Claim(0, place=Slot(1).place, statement=b"").place == "1 0 0"

if Claim.__name__ != "Claim":  # in later releases
    import p2pnode.protocols.header

    assert Claim is p2pnode.protocols.header.SigningRequest
    assert party(0).signer.reserve(Claim(0, "", b""))
    before = members[0].arrivals
    members[0].payload_received(values[1])
    assert members[0].arrivals == before + 1
