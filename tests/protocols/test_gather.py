import pytest

from p2pnode.protocols.broadcasts.best_effort import BestEffortBroadcast
from p2pnode.protocols.broadcasts.reliable import ReliableBroadcast
from p2pnode.protocols.broadcasts.signed_echo import SignedEchoBroadcast
from p2pnode.protocols.effects import (
    AcceptVector,
    Deliver,
    Gathered,
    HeaderEcho,
    Proposal,
    ReportFault,
    Send,
    SendAll,
    SendVector,
    UncertifiedHeader,
    WitnessReport,
)
from p2pnode.protocols.errors import UsageError
from p2pnode.protocols.faults import Fault
from p2pnode.protocols.gather import Gather
from p2pnode.protocols.header import Slot
from tests.ideal import certificate, digest, echo, party, ready, report, signed

MEMBERS = range(4)
D = [digest(member) for member in MEMBERS]
S = [signed(member, D[member]) for member in MEMBERS]


def new(kind=BestEffortBroadcast, me=0, quorum=None, **options):
    return Gather(party(me, **options), Slot(0), kind, quorum)


def gathered(*members):
    return Deliver(Gathered(Slot(0), tuple((member, D[member]) for member in members)))


def receive(gather, *members):
    """Effects of these members' vectors, which arrive by best-effort broadcast."""
    out = []
    for member in members:
        gather.handle(member, Proposal(S[member]))
        out += gather.payload_received(D[member])
    return out


def test_gather_outputs_once_on_n_minus_f_values_including_its_own():
    gather = new()
    assert gather.start(D[0]) == [SendVector(S[0].header), SendAll(Proposal(S[0]))]
    assert gather.missing == (1, 2, 3)
    assert gather.handle(3, Proposal(S[3])) == [AcceptVector(S[3].header)]
    assert gather.payload_received(D[3]) == []
    assert receive(gather, 1) == [gathered(0, 1, 3)]
    assert gather.missing == (2,)
    assert not gather.done
    assert receive(gather, 2) == []
    assert gather.done
    assert gather.handle(0, Proposal(signed(7, D[1]))) == gather.payload_received(D[1]) == []
    assert gather.payload_invalid(D[0]) == []


@pytest.mark.parametrize("quorum", [2, 3, 4])
def test_gather_waits_for_the_given_quorum(quorum):
    gather = new(quorum=quorum)
    gather.start(D[0])
    out = [receive(gather, member) for member in (1, 2, 3)]
    assert [bool(effects) for effects in out] == [values == quorum for values in (2, 3, 4)]


def test_values_delivered_before_the_start_count():
    gather = new()
    assert receive(gather, 1, 2, 3) == []
    assert gathered(0, 1, 2, 3) in gather.start(D[0])


def test_own_value_counts_before_it_is_certified():
    gather = new(SignedEchoBroadcast)
    gather.start(D[0])
    for member in (1, 2):
        gather.handle(member, certificate(S[member], [1, 2, 3]))
        gather.payload_received(D[member])
    assert gather.gathered
    assert not gather.done


def test_equal_vectors_of_two_members_are_two_values():
    gather = new()
    gather.start(D[0])
    for member in (1, 2):
        gather.handle(member, Proposal(signed(member, D[1])))
    assert gather.payload_received(D[1]) == [Deliver(Gathered(Slot(0), ((0, D[0]), (1, D[1]), (2, D[1]))))]


@pytest.mark.parametrize("first", [Gather.start, Gather.replay])
@pytest.mark.parametrize("second", [Gather.start, Gather.replay])
def test_second_start_or_replay_is_refused(first, second):
    gather = new()
    first(gather, D[0])
    with pytest.raises(UsageError, match="was started before"):
        second(gather, D[0])


def test_replay_proposes_and_answers_peers_but_outputs_nothing():
    gather = new(SignedEchoBroadcast)
    assert receive(gather, 1) == [Send(1, echo(0, S[1]))]
    assert gather.replay(D[0]) == [SendVector(S[0].header), SendAll(Proposal(S[0]))]
    for member in (1, 2, 3):
        gather.handle(member, certificate(S[member], [1, 2, 3]))
    assert gather.payload_received(D[2]) == gather.payload_received(D[3]) == []
    assert gather.retransmit(1)[:2] == [SendVector(S[0].header, 1), Send(1, Proposal(S[0]))]
    assert not gather.done
    gather.handle(1, certificate(S[0], [0, 1, 2]))
    assert gather.done


@pytest.mark.parametrize(
    ("kind", "message"),
    [
        (BestEffortBroadcast, UncertifiedHeader),
        (SignedEchoBroadcast, lambda of: certificate(of, [1, 2, 3])),
        (ReliableBroadcast, ready),
    ],
)
def test_restarted_member_counts_its_earlier_proposal_once_a_peer_returns_it_and_no_other(kind, message):
    before = new(kind)
    before.start(digest("before"))
    after = Gather(before.party, Slot(0), kind)
    assert after.start(D[0]) == []
    assert after.missing == (0, 1, 2, 3)
    own = signed(0, digest("before"))
    for member in (1, 2, 3):
        after.handle(member, message(own))
    after.payload_received(own.header.digest)
    assert after.missing == (1, 2, 3)


def test_invalid_vector_does_not_count_and_unknown_origin_is_a_fault():
    gather = new()
    gather.start(D[0])
    gather.handle(1, Proposal(S[1]))
    assert gather.payload_invalid(D[1]) == [ReportFault(1, Fault.MALFORMED)]
    assert gather.missing == (1, 2, 3)
    assert gather.handle(2, Proposal(signed(7, D[0]))) == [ReportFault(2, Fault.OUT_OF_TURN)]


def test_every_broadcast_is_answered_repeated_and_finalized():
    gather = new(SignedEchoBroadcast, me=1)
    gather.start(D[1])
    for member in (0, 2):
        assert receive(gather, member) == [Send(member, echo(1, S[member]))]
    assert gather.retransmit(0) == [Send(0, echo(1, S[0])), SendVector(S[1].header, 0), Send(0, Proposal(S[1]))]
    assert gather.finalize() == [SendAll(UncertifiedHeader(S[0])), SendAll(UncertifiedHeader(S[2]))]


# Witnesses.


def receive_reliably(gather, *members):
    """Reports and outputs that follow when these members' values arrive by reliable broadcast."""
    out = []
    for origin in members:
        gather.payload_received(D[origin])
        for member in MEMBERS:
            if member != gather.party.me:
                out += gather.handle(member, ready(S[origin]))
        out += gather.payload_received(D[origin])
    return [effect for effect in out if isinstance(getattr(effect, "message", effect), Deliver | WitnessReport)]


def reported(*reports):
    """Member 0 with the values of 0, 1 and 2, and with these (member, report) pairs."""
    gather = new(ReliableBroadcast)
    gather.start(D[0])
    assert receive_reliably(gather, 1) == []
    assert receive_reliably(gather, 2) == [SendAll(report(0, 1, 2))]
    for member, message in reports:
        assert gather.handle(member, message) == []
    return gather


def test_gather_reports_on_n_minus_f_values_and_outputs_once_on_n_minus_f_witnesses():
    gather = reported()
    assert not gather.gathered
    assert gather.missing == (1, 2, 3)
    assert gather.handle(2, report(0, 1, 2)) == []
    assert gather.missing == (1, 3)
    assert gather.handle(1, report(0, 1, 2)) == [gathered(0, 1, 2)]
    assert gather.gathered
    assert gather.missing == (3,)
    assert receive_reliably(gather, 3) == gather.handle(3, report(0, 1, 3)) == []


def test_member_is_a_witness_once_its_reported_values_are_delivered_here():
    gather = reported((1, report(0, 1, 2)))
    assert receive_reliably(gather, 3) == [], "enough values, but too few witnesses"
    assert gather.handle(3, report(0, 2, 3)) == [gathered(0, 1, 2, 3)]
    gather = reported((1, report(0, 1, 3)), (2, report(0, 1, 2)))
    assert gather.missing == (1, 3)
    assert receive_reliably(gather, 3) == [gathered(0, 1, 2, 3)]
    assert gather.missing == (3,)


def test_witnesses_that_reported_before_the_start_count():
    gather = new(ReliableBroadcast)
    for member in (1, 2):
        assert gather.handle(member, report(0, 1, 2)) == []
    assert receive_reliably(gather, 1, 2) == []
    assert gather.start(D[0])[-2:] == [SendAll(report(0, 1, 2)), gathered(0, 1, 2)]


def test_single_member_is_its_own_witness():
    gather = new(ReliableBroadcast, n=1, f=0)
    assert gather.start(D[0])[-2:] == [SendAll(report(0)), gathered(0)]
    assert gather.done


def test_member_is_one_witness_however_often_it_reports():
    gather = reported((1, report(0, 1, 2)), (1, report(0, 1, 2)), (1, report(0, 1, 2, 3)), (1, report(0, 2, 3)))
    assert gather.missing == (2, 3)
    assert not gather.gathered


def test_new_report_of_a_restarted_member_replaces_one_that_made_no_witness():
    gather = reported((1, report(0, 1, 3)), (2, report(0, 1, 2)))
    assert gather.handle(1, report(0, 1, 2)) == [gathered(0, 1, 2)]


BAD_REPORTS = {
    "empty": report(),
    "too short": report(0, 1),
    "repeated": report(0, 1, 1),
    "unordered": report(1, 0, 2),
    "beyond the last member": report(0, 1, 4),
    "negative": report(-1, 0, 1),
    "too long": report(0, 1, 2, 3, 4),
}


@pytest.mark.parametrize("bad", BAD_REPORTS.values(), ids=BAD_REPORTS)
def test_malformed_report_is_a_fault_once_and_changes_nothing(bad):
    gather = reported((1, report(0, 1, 2)))
    assert gather.handle(2, bad) == [ReportFault(2, Fault.MALFORMED)]
    assert gather.handle(2, bad) == []
    assert gather.missing == (2, 3)
    assert gather.handle(2, report(0, 1, 2)) == [gathered(0, 1, 2)]


def test_report_of_fewer_values_than_the_given_quorum_is_malformed():
    gather = new(ReliableBroadcast, quorum=4)
    gather.start(D[0])
    assert gather.handle(1, report(0, 1, 2)) == [ReportFault(1, Fault.MALFORMED)]
    assert gather.handle(2, report(0, 1, 2, 3)) == []


@pytest.mark.parametrize("kind", [BestEffortBroadcast, SignedEchoBroadcast])
def test_report_over_a_broadcast_without_totality_is_a_fault(kind):
    gather = new(kind)
    gather.start(D[0])
    assert gather.handle(2, report(0, 1, 2)) == [ReportFault(2, Fault.OUT_OF_TURN)]
    assert gather.handle(2, report(0, 1, 2)) == []
    assert gather.missing == (1, 2, 3)


def test_own_report_is_repeated_over_a_new_link():
    unreported = new(ReliableBroadcast)
    unreported.start(D[0])
    assert not any(isinstance(getattr(effect, "message", None), WitnessReport) for effect in unreported.retransmit(3))
    assert reported((1, report(0, 1, 2)), (3, report(0, 1, 3))).retransmit(3)[-1] == Send(3, report(0, 1, 2))


def test_replaying_member_is_a_witness_for_others_and_outputs_nothing():
    gather = new(ReliableBroadcast)
    assert gather.replay(D[0]) == [SendVector(S[0].header), SendAll(Proposal(S[0])), SendAll(HeaderEcho(S[0]))]
    assert receive_reliably(gather, 1, 2) == [SendAll(report(0, 1, 2))]
    assert gather.handle(1, report(0, 1, 2)) == gather.handle(2, report(0, 1, 2)) == []
    assert receive_reliably(gather, 0, 3) == []
    assert gather.done
    assert gather.retransmit(3)[-1] == Send(3, report(0, 1, 2))


def test_ready_restored_by_a_retransmission_delivers_into_the_gather():
    before = new(ReliableBroadcast, f=0)
    before.start(D[0])
    before.handle(1, ready(S[0]))
    after = Gather(before.party, Slot(0), ReliableBroadcast, None)
    after.replay(D[0])
    assert not [effect for effect in after.retransmit(1) if isinstance(effect, Deliver)]
    assert after.missing == (1, 2, 3)
