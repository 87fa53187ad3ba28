from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from p2pnode.protocols.effects import Evidence, ReportFault, Send, SendAll
from p2pnode.protocols.evidence import EvidencePool
from p2pnode.protocols.faults import Equivocation, Fault
from p2pnode.protocols.header import SignedHeader, Slot
from tests.ideal import JUNK, changed, digest, party, proof, signed

N = 5
BYZANTINE, OTHER = 3, 4


def against(member, which=0):
    """One of many valid proofs against this member."""
    return proof(signed(member, digest("a", which)), signed(member, digest("b", which)))


INVALID = [
    Equivocation(signed(BYZANTINE, digest("a")), signed(BYZANTINE, digest("a"))),
    Equivocation(against(BYZANTINE).second, against(BYZANTINE).first),
    proof(signed(BYZANTINE, digest("a")), signed(BYZANTINE, digest("b"), Slot(1))),
    proof(signed(BYZANTINE, digest("a")), signed(OTHER, digest("b"))),
    proof(signed(BYZANTINE, digest("a")), SignedHeader(signed(BYZANTINE, digest("b")).header, JUNK)),
    proof(*(SignedHeader(signed(9, digest(value)).header, JUNK) for value in "ab")),
    proof(*(changed(signed(BYZANTINE, digest(value)), network=b"m" * 32) for value in "ab")),
    proof(signed(BYZANTINE, digest("a")), changed(signed(BYZANTINE, digest("b")), network=b"m" * 32)),
]


def test_proof_found_here_is_sent_to_all_once_and_to_every_new_link():
    pool = EvidencePool(party(0, N))
    assert pool.retransmit(1) == []
    assert pool.add(against(OTHER)) == [SendAll(Evidence(against(OTHER)))]
    assert pool.add(against(OTHER)) == pool.add(against(OTHER, 1)) == []
    assert pool.add(against(BYZANTINE)) == [SendAll(Evidence(against(BYZANTINE)))]
    for _ in range(2):
        assert pool.retransmit(2) == [Send(2, Evidence(against(BYZANTINE))), Send(2, Evidence(against(OTHER)))]


def test_received_proof_reports_the_accused_and_is_forwarded_once():
    pool, evidence = EvidencePool(party(0, N)), Evidence(against(BYZANTINE))
    reported = ReportFault(BYZANTINE, Fault.EQUIVOCATED, against(BYZANTINE))
    assert pool.handle(1, evidence) == [reported, SendAll(evidence)]
    assert pool.handle(1, evidence) == pool.handle(2, evidence) == pool.handle(2, Evidence(against(BYZANTINE, 1))) == []
    assert pool.add(against(BYZANTINE, 2)) == []
    assert pool.held == {BYZANTINE: against(BYZANTINE)}
    restarted = EvidencePool(party(0, N), pool.held)
    assert restarted.handle(1, evidence) == []
    assert restarted.retransmit(1) == [Send(1, evidence)]


@pytest.mark.parametrize("invalid", INVALID, ids=range(len(INVALID)))
def test_invalid_proof_is_a_fault_of_its_sender_and_is_not_forwarded(invalid):
    pool = EvidencePool(party(0, N))
    assert pool.handle(1, Evidence(invalid)) == [ReportFault(1, Fault.MALFORMED)]
    assert pool.held == {}
    assert pool.retransmit(2) == []
    assert pool.handle(2, Evidence(against(BYZANTINE))) != [], "other peers are not ignored"


def test_sender_of_an_invalid_proof_is_ignored_and_costs_two_signature_checks_once():
    context, verified = party(0, N), []

    def counting(member, statement, signature):
        verified.append(member)
        return context.verify(member, statement, signature)

    pool = EvidencePool(replace(context, verify=counting))
    pool.handle(1, Evidence(INVALID[4]))
    cost = len(verified)
    assert cost <= 2
    for which in range(100):
        assert pool.handle(1, Evidence(against(OTHER, which))) == pool.handle(1, Evidence(INVALID[4])) == []
    assert len(verified) == cost
    assert pool.handle(2, Evidence(against(OTHER))) != []
    verified.clear()
    assert pool.handle(2, Evidence(against(OTHER, 1))) == []
    assert verified == [], "a further proof against the same member is not checked"


PROOFS = [against(member, which) for member in range(N) for which in range(3)]


@settings(max_examples=100)
@given(st.lists(st.tuples(st.integers(1, N - 1), st.sampled_from([*INVALID, *PROOFS]).map(Evidence)), max_size=60))
def test_pool_holds_one_valid_proof_per_accused_whatever_it_receives(messages):
    context, sent = party(0, N), []
    pool = EvidencePool(context)
    for sender, message in messages:
        sent += [effect.message for effect in pool.handle(sender, message) if isinstance(effect, SendAll)]
        assert pool.handle(sender, message) == []
    assert len(pool.held) <= N
    assert all(
        kept.accused == member and kept.holds(context.network, context.verify) for member, kept in pool.held.items()
    )
    assert sorted(message.proof.accused for message in sent) == sorted(pool.held)
