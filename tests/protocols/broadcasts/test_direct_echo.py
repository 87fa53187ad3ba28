from p2pnode.protocols.broadcasts.direct_echo import DirectEchoBroadcast
from p2pnode.protocols.effects import (
    AcceptVector,
    Deliver,
    FetchVector,
    HeaderEcho,
    Proposal,
    ReportFault,
    Send,
    SendAll,
)
from p2pnode.protocols.faults import Fault
from p2pnode.protocols.header import Slot
from tests.ideal import ONE, OTHER, A, party, proof, ready

ECHO = SendAll(HeaderEcho(ONE))


def at(me):
    """An instance at this member. n=7, f=2: the quorum is 5."""
    return DirectEchoBroadcast(party(me, n=7, f=2), Slot(0), 0)


def receive(broadcast, members, message):
    """The effects of this message from each of the members."""
    return [effect for sender in members for effect in broadcast.handle(sender, message)]


def test_validity_every_honest_member_delivers_after_two_messages_although_f_are_silent():
    origin, members = at(0), [at(me) for me in range(1, 5)]
    assert ECHO in origin.start(A)
    for member in members:
        assert member.handle(0, Proposal(ONE)) == [AcceptVector(ONE.header)]
        assert member.payload_received(A) == [ECHO]
    for me, member in enumerate([origin, *members]):
        others = [peer for peer in range(5) if peer != me]
        assert receive(member, others, HeaderEcho(ONE)) == [Deliver(ONE.header)]
        assert member.done


def test_consistency_echoes_of_two_headers_do_not_add_up():
    member = at(6)
    member.handle(0, Proposal(ONE))
    member.payload_received(A)
    receive(member, [1, 2, 3], HeaderEcho(ONE))
    assert receive(member, [4, 5], HeaderEcho(OTHER)) == [ReportFault(0, Fault.EQUIVOCATED, proof(ONE, OTHER))]
    assert not member.done


def test_availability_missing_vector_is_fetched_from_echoers_first():
    member = at(6)
    assert receive(member, range(5), HeaderEcho(ONE))[1:] == [FetchVector(ONE.header, (0, 1, 2, 3, 4, 5))]
    assert member.retransmit(5) == [FetchVector(ONE.header, (5,))]
    assert member.payload_received(A) == [ECHO, Deliver(ONE.header)]
    assert member.retransmit(5) == [Send(5, HeaderEcho(ONE))]


def test_votes_of_reliable_broadcast_are_out_of_turn():
    assert at(6).handle(1, ready(ONE)) == [ReportFault(1, Fault.OUT_OF_TURN)]


def test_member_that_has_delivered_ignores_further_messages():
    origin = at(0)
    origin.start(A)
    assert receive(origin, range(1, 5), HeaderEcho(ONE)) == [Deliver(ONE.header)]
    assert origin.handle(5, HeaderEcho(ONE)) == origin.handle(6, ready(ONE)) == []
