import pytest

from p2pnode.protocols.broadcasts.reliable import ReliableBroadcast
from p2pnode.protocols.effects import (
    AcceptVector,
    Deliver,
    FetchVector,
    HeaderEcho,
    Proposal,
    Ready,
    ReportFault,
    Send,
    SendAll,
    SendVector,
)
from p2pnode.protocols.faults import Fault
from p2pnode.protocols.header import SigningRequest, Slot
from tests.ideal import ONE, OTHER, A, B, party, proof, ready, signed

PROPOSED = [SendVector(ONE.header), SendAll(Proposal(ONE)), SendAll(HeaderEcho(ONE))]
ECHO, READY = SendAll(HeaderEcho(ONE)), SendAll(ready(ONE))


def at(me, broadcast=None, **options):
    """An instance at this member, with the signer of `broadcast` if given. n=7, f=2: both quorums are 5."""
    return ReliableBroadcast(broadcast.party if broadcast else party(me, **{"n": 7, "f": 2, **options}), Slot(0), 0)


def receive(broadcast, members, message):
    """The effects of this message from each of the members."""
    return [effect for sender in members for effect in broadcast.handle(sender, message)]


def echoed(me=6):
    """A member that holds the vector and has echoed its header."""
    broadcast = at(me)
    broadcast.handle(0, Proposal(ONE))
    assert broadcast.payload_received(A) == [ECHO]
    return broadcast


def test_validity_every_honest_member_delivers_although_f_are_silent():
    origin, members = at(0), [at(me) for me in range(1, 5)]
    assert origin.start(A) == PROPOSED
    everyone = [origin, *members]
    for member in members:
        assert member.handle(0, Proposal(ONE)) == [AcceptVector(ONE.header)]
        assert member.payload_received(A) == [ECHO]
    for message, last in ((HeaderEcho(ONE), READY), (ready(ONE), Deliver(ONE.header))):
        out = [[to.handle(by, message) for by in range(5) if by != me] for me, to in enumerate(everyone)]
        assert out == [[[], [], [], [last]]] * 5
    assert all(broadcast.done for broadcast in everyone)


def test_single_member_delivers_alone():
    only = at(0, n=1, f=0)
    assert only.start(A) == [*PROPOSED, READY, Deliver(ONE.header)]
    assert only.done


def test_integrity_member_delivers_once_if_its_own_echo_completes_both_quorums():
    broadcast = at(1, n=2, f=0)
    broadcast.handle(0, Proposal(ONE))
    broadcast.handle(0, HeaderEcho(ONE))
    assert broadcast.payload_received(A) == [ECHO, READY, Deliver(ONE.header)]


@pytest.mark.parametrize(("sender", "message"), [(0, Proposal(ONE)), (3, HeaderEcho(ONE))])
def test_availability_member_echoes_once_and_only_after_the_vector_arrived(sender, message):
    broadcast = at(6)
    assert broadcast.payload_received(A) == []
    assert broadcast.handle(sender, message) == [AcceptVector(ONE.header)]
    assert broadcast.handle(sender, message) == broadcast.payload_received(B) == []
    assert broadcast.payload_received(A) == [ECHO]
    assert broadcast.payload_received(A) == broadcast.handle(0, Proposal(ONE)) == []


def test_consistency_member_echoes_no_header_once_it_knows_two():
    broadcast = at(6)
    broadcast.handle(0, Proposal(ONE))
    assert broadcast.handle(3, HeaderEcho(OTHER)) == [ReportFault(0, Fault.EQUIVOCATED, proof(ONE, OTHER))]
    assert broadcast.payload_received(B) == broadcast.payload_received(A) == []


def test_consistency_restarted_member_echoes_its_earlier_header_again_and_no_other():
    before = echoed()
    after = at(6, before)
    assert after.handle(0, Proposal(OTHER)) == [AcceptVector(OTHER.header)]
    assert after.payload_received(B) == after.retransmit(1) == []
    after = at(6, before)
    after.handle(0, Proposal(ONE))
    assert after.payload_received(A) == [ECHO]


def test_consistency_restarted_origin_contradicts_neither_its_proposal_nor_its_echo():
    before = at(0)
    before.start(A)
    assert at(0, before).start(B) == []
    del before.party.signer.signed[ONE.header.proposal().slot_key]
    assert at(0, before).start(B) == [SendVector(OTHER.header), SendAll(Proposal(OTHER))]


def test_member_is_ready_once_on_an_echo_quorum_that_includes_its_own_echo():
    broadcast = echoed()
    assert receive(broadcast, [1, 2, 3], HeaderEcho(ONE)) == []
    assert broadcast.handle(4, HeaderEcho(ONE)) == [READY]
    assert receive(broadcast, [0, 5], HeaderEcho(ONE)) == receive(broadcast, [1, 2, 3], ready(ONE)) == []


def test_totality_member_is_ready_on_f_plus_1_readies_even_if_it_echoed_another_header():
    broadcast = at(6)
    assert receive(broadcast, [1, 2], ready(ONE)) == []
    assert broadcast.handle(3, ready(ONE)) == [READY]
    assert receive(echoed(), [1, 2, 3], ready(OTHER)) == [SendAll(ready(OTHER))]


def test_member_delivers_on_2f_plus_1_readies_that_include_its_own():
    broadcast = echoed()
    assert receive(broadcast, [1, 2, 3], ready(ONE)) == [READY]
    assert not broadcast.done
    assert broadcast.handle(4, ready(ONE)) == [Deliver(ONE.header)]
    assert broadcast.done


def test_consistency_votes_for_two_digests_do_not_add_up():
    broadcast = echoed()
    receive(broadcast, [1, 2, 3], HeaderEcho(ONE))
    assert receive(broadcast, [4, 5], HeaderEcho(OTHER)) == [ReportFault(0, Fault.EQUIVOCATED, proof(ONE, OTHER))]
    broadcast = echoed()
    assert receive(broadcast, [1, 2, 3], ready(ONE)) == [READY]
    assert receive(broadcast, [4, 5], ready(OTHER)) == []
    assert not broadcast.done


def test_only_the_first_vote_of_a_member_counts():
    broadcast = echoed()
    assert receive(broadcast, [1, 1, 1, 1], HeaderEcho(ONE)) == []
    broadcast.handle(1, HeaderEcho(OTHER))
    assert receive(broadcast, [2, 3, 4, 5], HeaderEcho(OTHER)) == []
    assert broadcast.handle(0, HeaderEcho(OTHER)) == [SendAll(ready(OTHER))]
    broadcast = echoed()
    assert receive(broadcast, [1, 1, 1, 1, 1], ready(ONE)) == []
    assert receive(broadcast, [1, 2, 3], ready(OTHER)) == []
    assert broadcast.handle(4, ready(OTHER)) == [SendAll(ready(OTHER))]


@pytest.mark.parametrize("misfit", [signed(0, A, Slot(1)), signed(1, A)], ids=["another slot", "another origin"])
def test_echo_of_another_broadcast_does_not_count(misfit):
    broadcast = echoed()
    receive(broadcast, [1, 2, 3, 4], HeaderEcho(misfit))
    assert receive(broadcast, [1, 2, 3], HeaderEcho(ONE)) == []
    assert broadcast.handle(4, HeaderEcho(ONE)) == [READY]


def test_availability_missing_vector_is_fetched_from_echoers_first_and_never_from_oneself():
    broadcast = at(2)
    receive(broadcast, [5, 3], HeaderEcho(ONE))
    receive(broadcast, [6], HeaderEcho(OTHER))
    assert receive(broadcast, [1, 4, 5], ready(ONE)) == [READY]
    assert broadcast.handle(6, ready(ONE)) == [FetchVector(ONE.header, (5, 3, 0, 1, 4, 6))]
    assert receive(broadcast, [0, 3], ready(ONE)) == []
    assert not broadcast.done
    assert broadcast.payload_received(A) == [Deliver(ONE.header)]


def test_availability_member_that_received_no_header_fetches_and_delivers_the_vector():
    broadcast = at(6)
    assert receive(broadcast, range(5), ready(ONE)) == [READY, FetchVector(ONE.header, (0, 1, 2, 3, 4, 5))]
    assert broadcast.retransmit(5) == [FetchVector(ONE.header, (5,)), Send(5, ready(ONE))]
    assert broadcast.payload_received(B) == []
    assert broadcast.payload_received(A) == [Deliver(ONE.header)]
    assert broadcast.retransmit(5) == [Send(5, ready(ONE))]


def test_member_echoes_a_vector_that_arrives_after_the_decision():
    broadcast = at(6)
    broadcast.handle(0, Proposal(ONE))
    receive(broadcast, range(5), ready(ONE))
    assert broadcast.payload_received(A) == [ECHO, Deliver(ONE.header)]


def test_member_with_another_first_header_delivers_the_decided_digest_and_echoes_none():
    broadcast = at(6)
    broadcast.handle(0, Proposal(OTHER))
    receive(broadcast, range(5), ready(ONE))
    assert broadcast.payload_received(A) == [Deliver(ONE.header)]
    assert broadcast.payload_received(B) == []
    broadcast = echoed()
    fetch = FetchVector(OTHER.header, (0, 1, 2, 3, 4, 5))
    assert receive(broadcast, range(5), ready(OTHER)) == [SendAll(ready(OTHER)), fetch]
    assert broadcast.payload_received(A) == []
    assert broadcast.payload_received(B) == [Deliver(OTHER.header)]


def test_origin_and_member_repeat_all_their_messages_over_a_new_link():
    origin = at(0)
    assert origin.retransmit(1) == []
    origin.start(A)
    proposal = [SendVector(ONE.header, 1), Send(1, Proposal(ONE)), Send(1, HeaderEcho(ONE))]
    assert origin.retransmit(1) == proposal
    receive(origin, [1, 2, 3, 4], HeaderEcho(ONE))
    receive(origin, [1, 2, 3, 4], ready(ONE))
    assert origin.done
    assert origin.retransmit(1) == [*proposal, Send(1, ready(ONE))]
    member = echoed()
    assert member.retransmit(1) == [Send(1, HeaderEcho(ONE))]
    receive(member, [1, 2, 3], ready(ONE))
    assert member.retransmit(1) == [Send(1, HeaderEcho(ONE)), Send(1, ready(ONE))]


def test_totality_restarted_member_repeats_its_ready_on_the_first_message_and_counts_it():
    before = at(6)
    receive(before, [1, 2, 3], ready(ONE))
    after = at(6, before)
    assert after.handle(5, HeaderEcho(OTHER)) == [READY, AcceptVector(OTHER.header)]
    assert receive(after, [1, 2, 3], ready(ONE)) == []
    assert after.handle(4, ready(ONE)) == [FetchVector(ONE.header, (0, 1, 2, 3, 4, 5))]


def test_consistency_restarted_member_is_never_ready_for_another_digest():
    before = at(6)
    receive(before, [1, 2, 3], ready(ONE))
    for message in (HeaderEcho(OTHER), ready(OTHER)):
        out = receive(at(6, before), range(6), message)
        assert [effect for effect in out if isinstance(getattr(effect, "message", None), Ready)] == [READY]


def test_member_that_may_not_be_ready_still_delivers():
    broadcast = at(6)
    broadcast.party.signer.reserve = lambda request: False
    assert receive(broadcast, [1, 2, 3, 4], ready(ONE)) == []
    assert broadcast.handle(5, ready(ONE)) == [FetchVector(ONE.header, (0, 1, 2, 3, 4, 5))]


def test_ready_is_reserved_per_step_origin_and_slot():
    reserved = []
    broadcast = ReliableBroadcast(party(6, n=7, f=2), Slot(3, 1, 2), 0)
    broadcast.party.signer.reserve = lambda request: not reserved.append(request)
    receive(broadcast, [1, 2, 3], ready(signed(0, A, Slot(3, 1, 2))))
    assert reserved == [SigningRequest(3, "ready 0 3 1 2", A)]


def test_restarted_origin_delivers_if_peers_were_ready_before_it_started():
    origin = at(0)
    assert receive(origin, [1, 2, 3], ready(ONE)) == [READY]
    assert origin.handle(4, ready(ONE)) == [FetchVector(ONE.header, (1, 2, 3, 4, 5, 6))]
    assert origin.start(A) == [*PROPOSED, Deliver(ONE.header)]
    assert origin.done


def test_restarted_origin_counts_echoes_received_before_it_started():
    origin = at(0)
    assert origin.handle(1, HeaderEcho(ONE)) == []
    assert origin.start(A) == PROPOSED
    assert receive(origin, [2, 3], HeaderEcho(ONE)) == []
    assert origin.handle(4, HeaderEcho(ONE)) == [READY]


def test_restarted_origin_that_lost_its_vector_takes_it_from_peers():
    before = at(0)
    before.start(A)
    after = at(0, before)
    assert after.start(B) == []
    assert after.handle(1, HeaderEcho(ONE)) == [AcceptVector(ONE.header)]
    assert after.payload_received(A) == [ECHO]
    assert receive(after, [2, 3, 4], HeaderEcho(ONE)) == [READY]
    assert receive(after, [1, 2, 3, 4], ready(ONE)) == [Deliver(ONE.header)]
