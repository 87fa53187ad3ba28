from itertools import product

from p2pnode.protocols.broadcasts.shown import ShownBroadcast
from p2pnode.protocols.effects import (
    AcceptVector,
    Deliver,
    Proposal,
    ReportFault,
    Send,
    SendAll,
    SendVector,
    UncertifiedHeader,
)
from p2pnode.protocols.faults import Equivocation, Fault
from p2pnode.protocols.header import Slot
from tests.ideal import ONE, OTHER, A, party


def at(me, n=6):
    return ShownBroadcast(party(me, n), Slot(0), 0)


def shown(signed_header, *peers):
    return [Send(peer, UncertifiedHeader(signed_header)) for peer in peers]


def test_origin_sends_its_vector_and_shows_it_to_nobody():
    origin = at(0)
    assert origin.start(A) == [SendVector(ONE.header), SendAll(Proposal(ONE)), Deliver(ONE.header)]
    assert origin.handle(1, UncertifiedHeader(ONE)) == []


def test_receiver_shows_the_first_header_to_the_next_three():
    assert at(1).handle(0, Proposal(ONE)) == [AcceptVector(ONE.header), *shown(ONE, 2, 3, 4)]
    assert at(4).handle(3, UncertifiedHeader(ONE)) == [AcceptVector(ONE.header), *shown(ONE, 5, 1, 2)]
    assert at(1, n=3).handle(0, Proposal(ONE)) == [AcceptVector(ONE.header), *shown(ONE, 2)]


def test_second_header_after_the_delivery_is_still_a_proof():
    member = at(1)
    member.handle(0, Proposal(ONE))
    assert member.payload_received(A) == [Deliver(ONE.header)]
    assert member.payload_received(A) == []
    assert not member.done
    assert member.handle(2, UncertifiedHeader(ONE)) == []
    assert member.handle(2, UncertifiedHeader(OTHER)) == [
        ReportFault(0, Fault.EQUIVOCATED, Equivocation.of(ONE, OTHER))
    ]
    assert member.done


def test_only_receivers_may_show_a_header():
    assert at(1).handle(0, UncertifiedHeader(ONE)) == [ReportFault(0, Fault.OUT_OF_TURN)]


def test_fewer_than_six_byzantine_receivers_hide_no_equivocation():
    """However the origin splits the honest receivers, one of them sees both headers."""
    n, byzantine = 9, {1, 2, 3, 5, 6}  # three of them in a row, then two
    honest = [member for member in range(1, n) if member not in byzantine]
    for split in product((ONE, OTHER), repeat=len(honest)):
        members = {member: at(member, n) for member in honest}
        queue = [(0, member, Proposal(header)) for member, header in zip(honest, split, strict=True)]
        found = False
        while queue:
            sender, to, message = queue.pop(0)
            for effect in members[to].handle(sender, message):
                found |= isinstance(effect, ReportFault)
                if isinstance(effect, Send) and effect.to in members:
                    queue.append((to, effect.to, effect.message))
        assert found == (len(set(split)) > 1)
