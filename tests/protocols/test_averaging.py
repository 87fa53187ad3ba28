import pytest

from p2pnode.protocols.averaging import AveragingAgreement
from p2pnode.protocols.broadcasts.best_effort import BestEffortBroadcast
from p2pnode.protocols.broadcasts.reliable import ReliableBroadcast
from p2pnode.protocols.broadcasts.signed_echo import SignedEchoBroadcast
from p2pnode.protocols.effects import (
    Aggregate,
    Deliver,
    Gathered,
    Proposal,
    ReportFault,
    Send,
    SendAll,
    SendVector,
    UncertifiedHeader,
)
from p2pnode.protocols.errors import UsageError
from p2pnode.protocols.faults import Fault
from p2pnode.protocols.header import Slot
from tests.ideal import digest, echo, party, ready, report, signed

SLOTS = Slot(2, 1), Slot(2, 1, 1)
FIRST, SECOND = ([signed(member, digest(member, slot), slot) for member in range(4)] for slot in SLOTS)
OWN = FIRST[0].header.digest
AGGREGATE = SECOND[0].header.digest


def start(agreement):
    return agreement.start(OWN)


def replay(agreement):
    return agreement.replay((OWN, AGGREGATE))


def new(kind=BestEffortBroadcast):
    return AveragingAgreement(party(0), SLOTS[0], 2, kind)


def receive(agreement, *headers):
    """Effects of these proposals' vectors, which arrive by best-effort broadcast."""
    out = []
    for one in headers:
        agreement.handle(one.header.origin, Proposal(one))
        out += agreement.payload_received(one.header.digest)
    return out


def gathered(headers):
    return Gathered(headers[0].header.slot, tuple((one.header.origin, one.header.digest) for one in headers))


def test_each_sub_round_broadcasts_gathers_and_aggregates_and_the_last_aggregate_is_delivered():
    agreement = new()
    assert agreement.slots == SLOTS
    assert agreement.missing == ()
    assert start(agreement) == [SendVector(FIRST[0].header), SendAll(Proposal(FIRST[0]))]
    assert agreement.missing == (1, 2, 3)
    assert receive(agreement, *FIRST[1:3]) == [Aggregate(gathered(FIRST[:3]), into=SLOTS[1])]
    assert agreement.missing == ()
    assert agreement.aggregated(AGGREGATE) == [SendVector(SECOND[0].header), SendAll(Proposal(SECOND[0]))]
    assert agreement.missing == (1, 2, 3)
    assert receive(agreement, *SECOND[1:3]) == [Aggregate(gathered(SECOND[:3]), into=None)]
    assert agreement.aggregated(digest("agreed")) == [Deliver(digest("agreed"))]
    assert agreement.missing == ()


def test_proposals_of_a_later_sub_round_are_kept_until_it_starts():
    agreement = new()
    start(agreement)
    assert receive(agreement, *SECOND[1:3]) == []
    receive(agreement, *FIRST[1:3])
    assert Aggregate(gathered(SECOND[:3])) in agreement.aggregated(AGGREGATE)


def test_agreement_is_done_once_every_broadcast_is_done():
    agreement = new()
    start(agreement)
    receive(agreement, *FIRST[1:])
    agreement.aggregated(AGGREGATE)
    receive(agreement, *SECOND[1:3])
    agreement.aggregated(digest("agreed"))
    assert not agreement.done
    receive(agreement, SECOND[3])
    assert agreement.done
    assert agreement.handle(1, Proposal(signed(1, OWN, Slot(2, 1, 5)))) == []


@pytest.mark.parametrize("begin", [start, replay])
def test_aggregate_that_was_not_requested_is_refused(begin):
    agreement = new()
    begin(agreement)
    with pytest.raises(UsageError, match="requested no aggregate"):
        agreement.aggregated(AGGREGATE)


def test_replay_repeats_every_proposal_and_answers_peers_but_requests_no_aggregate():
    agreement = new()
    proposals = [effect for one in (FIRST[0], SECOND[0]) for effect in (SendVector(one.header), SendAll(Proposal(one)))]
    assert replay(agreement) == proposals
    assert agreement.missing == ()
    assert receive(agreement, *FIRST[1:], *SECOND[1:3]) == []
    assert not agreement.done
    assert receive(agreement, SECOND[3]) == []
    assert agreement.done
    answering = new(SignedEchoBroadcast)
    replay(answering)
    for one in (FIRST[1], SECOND[2]):
        assert receive(answering, one) == [Send(one.header.origin, echo(0, one))]


@pytest.mark.parametrize("sub_round", [2, 65535])
def test_message_beyond_the_last_sub_round_is_a_fault(sub_round):
    slot = Slot(2, 1, sub_round)
    for message in (Proposal(signed(1, OWN, slot)), report(0, 1, 2, slot=slot), ready(signed(1, OWN, slot))):
        assert new(ReliableBroadcast).handle(1, message) == [ReportFault(1, Fault.OUT_OF_TURN)]


def test_invalid_vector_lost_link_and_finalize_reach_every_sub_round():
    agreement = new(SignedEchoBroadcast)
    start(agreement)
    agreement.handle(1, Proposal(SECOND[1]))
    assert agreement.retransmit(3) == [SendVector(FIRST[0].header, 3), Send(3, Proposal(FIRST[0]))]
    assert agreement.finalize() == [SendAll(UncertifiedHeader(SECOND[1]))]
    assert agreement.payload_invalid(SECOND[1].header.digest) == [ReportFault(1, Fault.MALFORMED)]
