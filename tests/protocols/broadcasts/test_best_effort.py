from p2pnode.protocols.broadcasts.best_effort import BestEffortBroadcast
from p2pnode.protocols.effects import AcceptVector, Deliver, Proposal, Send, SendAll, SendVector, UncertifiedHeader
from p2pnode.protocols.header import Slot
from tests.ideal import ONE, A, B, party


def at(me):
    return BestEffortBroadcast(party(me), Slot(0), 0)


def test_origin_sends_vector_then_proposal_and_delivers_and_repeats_them_over_a_new_link():
    origin = at(0)
    assert origin.retransmit(2) == []
    assert origin.start(A) == [SendVector(ONE.header), SendAll(Proposal(ONE)), Deliver(ONE.header)]
    assert origin.done
    assert origin.retransmit(2) == [SendVector(ONE.header, 2), Send(2, Proposal(ONE))]


def test_restarted_origin_that_lost_its_vector_takes_it_from_a_peer():
    before = at(0)
    before.start(A)
    after = BestEffortBroadcast(before.party, Slot(0), 0)
    assert after.start(B) == after.retransmit(1) == []
    assert not after.done
    assert after.handle(2, UncertifiedHeader(ONE)) == [AcceptVector(ONE.header)]
    assert after.payload_received(A) == [Deliver(ONE.header)]


def test_validity_header_is_delivered_once_its_vector_arrived():
    member = at(1)
    assert member.payload_received(A) == []
    assert member.handle(0, Proposal(ONE)) == [AcceptVector(ONE.header)]
    assert not member.done
    assert member.payload_received(B) == []
    assert member.payload_received(A) == [Deliver(ONE.header)]
    assert member.done
