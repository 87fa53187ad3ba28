"""Behaviour common to all broadcasts."""

import pytest

from p2pnode.protocols.broadcasts.best_effort import BestEffortBroadcast
from p2pnode.protocols.broadcasts.reliable import ReliableBroadcast
from p2pnode.protocols.broadcasts.signed_echo import SignedEchoBroadcast
from p2pnode.protocols.effects import AcceptVector, HeaderEcho, Proposal, ReportFault, UncertifiedHeader
from p2pnode.protocols.errors import UsageError
from p2pnode.protocols.faults import Fault
from p2pnode.protocols.header import BFLOAT16, SignedHeader, Slot
from tests.ideal import JUNK, ONE, OTHER, A, B, certificate, changed, digest, echo, party, proof, ready, report, signed

KINDS = BestEffortBroadcast, SignedEchoBroadcast, ReliableBroadcast

of_each_kind = pytest.mark.parametrize("kind", KINDS)


def test_each_broadcast_declares_its_consistency_and_totality():
    assert [(kind.consistent, kind.total) for kind in KINDS] == [(False, False), (True, False), (True, True)]


@of_each_kind
def test_only_the_origin_starts_and_only_once(kind):
    with pytest.raises(UsageError, match="only member 0 starts"):
        kind(party(1), Slot(0), 0).start(A)
    before = kind(party(0), Slot(0), 0)
    before.start(A)
    after = kind(before.party, Slot(0), 0)
    assert after.start(B) == [], "a restarted origin never contradicts its proposal"
    for origin in (before, after):
        with pytest.raises(UsageError, match="and once"):
            origin.start(A)


@of_each_kind
def test_proposal_by_another_member_than_the_origin_is_a_fault(kind):
    assert kind(party(3), Slot(0), 0).handle(1, Proposal(ONE)) == [ReportFault(1, Fault.IMPERSONATED)]


BAD_HEADERS = {
    "invalid signature": SignedHeader(ONE.header, JUNK),
    "signature of another member": SignedHeader(ONE.header, signed(1, A).signature),
    "wrong length": changed(ONE, length=2),
    "wrong dtype": changed(ONE, dtype=BFLOAT16),
    "unknown dtype": changed(ONE, dtype=0),
    "another network": changed(ONE, network=b"m" * 32),
    "another slot": signed(0, A, Slot(1)),
    "another origin": signed(2, A),
}


@pytest.mark.parametrize("bad", BAD_HEADERS.values(), ids=BAD_HEADERS)
@pytest.mark.parametrize(
    ("kind", "message"), [*((kind, UncertifiedHeader) for kind in KINDS), (ReliableBroadcast, HeaderEcho)]
)
def test_bad_header_is_reported_once_and_its_vector_is_not_accepted(kind, message, bad):
    broadcast = kind(party(3, n=7, f=2), Slot(0), 0)
    assert broadcast.handle(2, message(bad)) == [ReportFault(2, Fault.MALFORMED)]
    assert broadcast.handle(2, message(bad)) == broadcast.payload_received(A) == []
    assert broadcast.handle(0, Proposal(ONE)) == [AcceptVector(ONE.header)]


@of_each_kind
def test_second_header_from_any_member_proves_equivocation_once(kind):
    broadcast = kind(party(3), Slot(0), 0)
    assert broadcast.handle(2, UncertifiedHeader(OTHER)) == [AcceptVector(OTHER.header)]
    assert broadcast.handle(1, UncertifiedHeader(ONE)) == [ReportFault(0, Fault.EQUIVOCATED, proof(ONE, OTHER))]
    assert broadcast.handle(0, Proposal(signed(0, digest("c")))) == []


@of_each_kind
def test_vector_that_is_not_finite_is_a_fault_of_its_origin(kind):
    broadcast = kind(party(3), Slot(0), 0)
    assert broadcast.payload_invalid(A) == []
    broadcast.handle(0, Proposal(ONE))
    assert broadcast.payload_invalid(B) == []
    assert broadcast.payload_invalid(A) == [ReportFault(0, Fault.MALFORMED)]
    assert broadcast.payload_invalid(A) == []


ECHO, CERTIFICATE, REPORT = echo(2, ONE), certificate(ONE, range(3)), report(0, 1, 2)


@pytest.mark.parametrize(
    ("kind", "messages"),
    [
        (BestEffortBroadcast, [ECHO, CERTIFICATE, HeaderEcho(ONE), ready(ONE), REPORT]),
        (SignedEchoBroadcast, [ECHO, HeaderEcho(ONE), ready(ONE), REPORT]),
        (ReliableBroadcast, [ECHO, CERTIFICATE, REPORT]),
    ],
)
def test_messages_of_other_protocols_are_a_fault(kind, messages):
    for message in messages:
        new, proposed = kind(party(3), Slot(0), 0), kind(party(3), Slot(0), 0)
        proposed.handle(0, Proposal(ONE))
        for broadcast in (new, proposed):
            assert broadcast.handle(2, message) == [ReportFault(2, Fault.OUT_OF_TURN)]
            assert broadcast.handle(2, message) == []


@of_each_kind
def test_restarted_origin_starts_although_peers_repeat_its_header_first(kind):
    origin, fresh = kind(party(0), Slot(0), 0), kind(party(0), Slot(0), 0)
    assert origin.handle(2, UncertifiedHeader(ONE)) == []
    assert origin.start(A) == fresh.start(A) != []
