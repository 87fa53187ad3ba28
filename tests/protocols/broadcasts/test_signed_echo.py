from dataclasses import replace

import pytest

from p2pnode.protocols.broadcasts.signed_echo import SignedEchoBroadcast
from p2pnode.protocols.effects import (
    AcceptVector,
    Certificate,
    Deliver,
    FetchVector,
    Proposal,
    ReportFault,
    Send,
    SendAll,
    SendVector,
    UncertifiedHeader,
)
from p2pnode.protocols.faults import Fault
from p2pnode.protocols.header import BFLOAT16, SignedHeader, Slot
from tests.ideal import JUNK, ONE, OTHER, A, B, certificate, changed, echo, party, proof, signed, verify

PROPOSED = [SendVector(ONE.header), SendAll(Proposal(ONE))]
CERTIFICATE = certificate(ONE, [0, 1, 2])


def at(me, broadcast=None, **options):
    """An instance at this member, with the signer of `broadcast` if given."""
    return SignedEchoBroadcast(broadcast.party if broadcast else party(me, **options), Slot(0), 0)


def member(*inputs):
    """Member 3 after these inputs."""
    broadcast = at(3)
    for sender, message in inputs:
        broadcast.handle(sender, message)
    return broadcast


def test_validity_origin_certifies_on_a_quorum_of_distinct_echoes():
    origin = at(0)
    assert origin.start(A) == PROPOSED
    assert origin.handle(1, echo(1, ONE)) == origin.handle(1, echo(1, ONE)) == []
    assert not origin.done
    assert origin.handle(2, echo(2, ONE)) == [SendAll(CERTIFICATE), Deliver(ONE.header)]
    assert origin.done
    assert origin.handle(3, echo(3, ONE)) == []


def test_single_member_certifies_alone():
    assert at(0, n=1, f=0).start(A) == [*PROPOSED, SendAll(certificate(ONE, [0])), Deliver(ONE.header)]


def test_availability_member_echoes_once_and_only_after_the_vector_arrived():
    broadcast = at(3)
    assert broadcast.payload_received(A) == []
    assert broadcast.handle(0, Proposal(ONE)) == [AcceptVector(ONE.header)]
    assert broadcast.handle(0, Proposal(ONE)) == broadcast.payload_received(B) == []
    assert broadcast.payload_received(A) == [Send(0, echo(3, ONE))]
    assert broadcast.payload_received(A) == []
    assert not broadcast.done
    assert broadcast.handle(0, CERTIFICATE) == [Deliver(ONE.header)]
    assert broadcast.done


def test_availability_missing_vector_of_a_certified_header_is_fetched_from_the_signers():
    broadcast = at(2)
    assert broadcast.handle(3, CERTIFICATE) == [AcceptVector(ONE.header), FetchVector(ONE.header, (1, 0))]
    assert broadcast.handle(0, CERTIFICATE) == []
    assert broadcast.retransmit(0) == [Send(0, CERTIFICATE), FetchVector(ONE.header, (0,))]
    assert broadcast.retransmit(1) == [FetchVector(ONE.header, (1,))]
    assert not broadcast.done
    assert broadcast.payload_received(A) == [Deliver(ONE.header)]
    assert broadcast.done
    assert broadcast.retransmit(0) == [Send(0, CERTIFICATE)]
    assert broadcast.retransmit(1) == []


def test_integrity_only_the_members_own_echo_is_accepted_without_a_check():
    checked = []

    def counting(signer, statement, signature):
        checked.append(signer)
        return verify(signer, statement, signature)

    def echoed():
        broadcast = SignedEchoBroadcast(replace(party(3), verify=counting), Slot(0), 0)
        broadcast.handle(0, Proposal(ONE))
        broadcast.payload_received(A)
        checked.clear()
        return broadcast

    assert echoed().handle(0, certificate(ONE, [0, 1, 3])) == [Deliver(ONE.header)]
    assert checked == [1]
    mine = echo(3, ONE).signature
    for bad in (
        Certificate(ONE, (*certificate(ONE, [0, 1]).echoes, (3, JUNK))),
        Certificate(OTHER, (*certificate(OTHER, [0, 1]).echoes, (3, mine))),
        Certificate(ONE, ((1, mine), *certificate(ONE, [2, 3]).echoes)),
    ):
        assert echoed().handle(0, bad) == [ReportFault(0, Fault.MALFORMED)]


def test_certificate_lists_all_its_signatures():
    assert all(verify(*each) for each in CERTIFICATE.signed_by())
    assert [signer for signer, _, _ in CERTIFICATE.signed_by()] == [0, 1, 2]


def test_consistency_member_echoes_no_header_once_it_knows_two():
    broadcast = member((0, Proposal(ONE)))
    assert broadcast.handle(0, Proposal(OTHER)) == [ReportFault(0, Fault.EQUIVOCATED, proof(ONE, OTHER))]
    assert broadcast.payload_received(B) == broadcast.payload_received(A) == []


def test_consistency_restarted_member_does_not_echo_another_header():
    before = member((0, Proposal(ONE)))
    before.payload_received(A)
    after = at(3, before)
    after.handle(0, Proposal(OTHER))
    assert after.payload_received(B) == after.retransmit(0) == []


def test_certified_header_is_delivered_although_another_came_first():
    broadcast = member((0, Proposal(OTHER)))
    assert broadcast.handle(0, CERTIFICATE) == [
        ReportFault(0, Fault.EQUIVOCATED, proof(ONE, OTHER)),
        FetchVector(ONE.header, (1, 2, 0)),
    ]
    assert broadcast.handle(1, certificate(OTHER, [0, 1, 2])) == broadcast.payload_received(B) == []
    assert not broadcast.done
    assert broadcast.payload_received(A) == [Deliver(ONE.header)]


BAD_CERTIFICATES = {
    "empty": certificate(ONE, []),
    "too short": certificate(ONE, [0, 1]),
    "repeated signer": certificate(ONE, [0, 1, 1]),
    "unordered": certificate(ONE, [0, 2, 1]),
    "origin counted twice": Certificate(ONE, ((0, echo(0, ONE).signature), *certificate(ONE, [1]).echoes)),
    "signer beyond the last member": certificate(ONE, [0, 1, 4]),
    "negative signer": certificate(ONE, [-1, 0, 1]),
    "forged echo": Certificate(ONE, (*certificate(ONE, [0, 1]).echoes, (2, JUNK))),
    "echoes of another header": Certificate(ONE, certificate(OTHER, [0, 1, 2]).echoes),
    "forged header": certificate(SignedHeader(ONE.header, JUNK), [0, 1, 2]),
    "wrong length": certificate(changed(ONE, length=2), [0, 1, 2]),
    "wrong dtype": certificate(changed(ONE, dtype=BFLOAT16), [0, 1, 2]),
    "another slot": certificate(signed(0, A, Slot(1)), [0, 1, 2]),
    "another origin": certificate(signed(1, A), [0, 1, 2]),
}


@pytest.mark.parametrize("bad", BAD_CERTIFICATES.values(), ids=BAD_CERTIFICATES)
def test_invalid_certificate_is_reported_once_and_changes_nothing(bad):
    broadcast = at(3)
    assert broadcast.handle(2, bad) == [ReportFault(2, Fault.MALFORMED)]
    assert broadcast.handle(2, bad) == []
    assert broadcast.handle(0, CERTIFICATE) == [AcceptVector(ONE.header), FetchVector(ONE.header, (1, 2, 0))]


def test_forged_echo_is_reported_and_not_counted():
    origin = at(0)
    origin.start(A)
    assert origin.handle(1, echo(2, ONE)) == [ReportFault(1, Fault.MALFORMED)]
    assert origin.handle(1, echo(1, OTHER)) == []
    origin.handle(2, echo(2, ONE))
    assert not origin.done


def test_finalize_sends_a_header_that_was_never_certified():
    assert member((0, Proposal(ONE))).finalize() == [SendAll(UncertifiedHeader(ONE))]
    assert at(3).finalize() == member((0, CERTIFICATE)).finalize() == []
    origin = at(0)
    origin.start(A)
    assert origin.finalize() == []


def test_origin_and_member_repeat_their_latest_message_over_a_new_link():
    origin = at(0)
    assert origin.retransmit(1) == []
    origin.start(A)
    assert origin.retransmit(1) == [SendVector(ONE.header, 1), Send(1, Proposal(ONE))]
    origin.handle(1, echo(1, ONE))
    origin.handle(2, echo(2, ONE))
    assert origin.retransmit(1) == [SendVector(ONE.header, 1), Send(1, CERTIFICATE)]
    broadcast = member((0, Proposal(ONE)))
    assert broadcast.retransmit(0) == []
    broadcast.payload_received(A)
    assert broadcast.retransmit(0) == [Send(0, echo(3, ONE))]
    assert broadcast.retransmit(1) == []
    broadcast.handle(0, CERTIFICATE)
    assert broadcast.retransmit(0) == [Send(0, CERTIFICATE)]
    assert broadcast.retransmit(1) == []


def test_restarted_origin_certifies_by_echoes_or_a_certificate_that_peers_repeat():
    by_echoes, before_start, after_start = at(0), at(0), at(0)
    for sender in (1, 2, 3):
        assert by_echoes.handle(sender, echo(sender, ONE)) == []
    assert before_start.handle(3, CERTIFICATE) == []
    for origin in (by_echoes, before_start):
        assert origin.start(A) == [*PROPOSED, SendAll(CERTIFICATE), Deliver(ONE.header)]
    after_start.start(A)
    assert after_start.handle(3, CERTIFICATE) == [SendAll(CERTIFICATE), Deliver(ONE.header)]
    assert after_start.done


def restarted():
    """An origin that proposed a vector and lost it in a crash."""
    before = at(0)
    before.start(A)
    return at(0, before)


def test_restarted_origin_that_lost_its_vector_fetches_it_by_its_certificate():
    origin = restarted()
    assert origin.start(B) == []
    certified = [AcceptVector(ONE.header), SendAll(CERTIFICATE), FetchVector(ONE.header, (1, 2))]
    assert origin.handle(3, CERTIFICATE) == certified
    assert origin.retransmit(1) == [SendVector(ONE.header, 1), Send(1, CERTIFICATE), FetchVector(ONE.header, (1,))]
    assert origin.payload_received(A) == [Deliver(ONE.header)]
    origin = restarted()
    assert origin.handle(1, echo(1, ONE)) == origin.handle(3, CERTIFICATE) == []
    assert origin.start(B) == certified


def test_restarted_origin_that_lost_its_vector_certifies_it_by_echoes():
    origin = restarted()
    origin.handle(1, UncertifiedHeader(ONE))
    assert origin.start(B) == [AcceptVector(ONE.header)]
    assert origin.handle(1, echo(1, ONE)) == []
    assert origin.handle(2, echo(2, ONE)) == [SendAll(CERTIFICATE), FetchVector(ONE.header, (1, 2))]
    assert origin.payload_received(A) == [Deliver(ONE.header)]


def test_origin_keeps_one_message_of_each_type_per_member_until_it_starts():
    origin = at(0)
    assert origin.handle(1, UncertifiedHeader(ONE)) == origin.handle(1, UncertifiedHeader(OTHER)) == []
    assert origin.handle(1, echo(1, ONE)) == []
    assert origin.handle(2, echo(1, ONE)) == []
    assert origin.start(A) == [*PROPOSED, ReportFault(2, Fault.MALFORMED)]
    assert origin.handle(3, echo(3, ONE)) == [SendAll(certificate(ONE, [0, 1, 3])), Deliver(ONE.header)]
