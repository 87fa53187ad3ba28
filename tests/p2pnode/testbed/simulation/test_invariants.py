"""Tests that each check finds its violation and accepts the nearest correct behaviour."""

from contextlib import contextmanager
from types import SimpleNamespace

import numpy as np
import pytest

from p2pnode.protocols.effects import Certificate, Gathered, HeaderEcho, Proposal, Ready, ReportFault
from p2pnode.protocols.faults import Equivocation, Fault
from p2pnode.protocols.header import PeerId, Slot
from p2pnode.protocols.steps.deferred import DEFERRED_MAX
from p2pnode.testbed.simulation.invariants import InvariantChecker, Violation, diameter
from tests.ideal import JUNK, NETWORK, certificate, digest, echo, proof, signed, verify
from tests.scenarios import scenario

A, B = digest("a"), digest("b")
SLOT, NEXT = Slot(0), Slot(1)
BYZANTINE = PeerId(3)


def checks(recipe="jungle-rb", **chosen):
    """By default n=4 and f=1, and the last node is Byzantine."""
    return InvariantChecker(scenario(recipe, ("silent",), **chosen), NETWORK, verify)


@contextmanager
def breaks(guarantee):
    """The block must break this guarantee, and no other."""
    with pytest.raises(Violation, match=f"^{guarantee}: ") as caught:
        yield
    assert caught.value.guarantee == guarantee


def gathered(values, slot=SLOT):
    """member → digest"""
    return Gathered(slot, tuple((PeerId(member), named) for member, named in sorted(values.items())))


def of(*members, slot=SLOT):
    """Each member has its own value."""
    return gathered({member: digest(member) for member in members}, slot)


def row(*numbers):
    return np.array(numbers, np.float32)


# Conflicting messages.


@pytest.mark.parametrize(
    ("message", "conflicting", "unrelated"),
    [
        (Proposal(signed(0, A)), Proposal(signed(0, B)), Proposal(signed(0, B, NEXT))),
        (HeaderEcho(signed(1, A)), HeaderEcho(signed(1, B)), HeaderEcho(signed(2, B))),
        (Ready(SLOT, PeerId(1), A), Ready(SLOT, PeerId(1), B), Ready(SLOT, PeerId(2), B)),
    ],
)
def test_conflicting_messages_of_one_node_break_consistency_even_after_a_crash(message, conflicting, unrelated):
    checker = checks()
    checker.has(PeerId(0), A)
    checker.has(PeerId(0), B)
    checker.said(PeerId(0), message)
    checker.said(PeerId(0), message)
    checker.said(PeerId(0), unrelated)
    checker.restarted()
    with breaks("consistency"):
        checker.said(PeerId(0), conflicting)


def test_forwarding_conflicting_proposals_of_another_node_is_allowed():
    checker = checks()
    checker.said(PeerId(0), Proposal(signed(3, A)))
    checker.said(PeerId(0), Proposal(signed(3, B)))


def test_two_nodes_may_send_different_messages():
    checker = checks()
    checker.said(PeerId(0), Ready(SLOT, BYZANTINE, A))
    checker.said(PeerId(1), Ready(SLOT, BYZANTINE, B))


# Availability.


def test_echoes_of_two_vectors_of_one_origin_and_slot_break_consistency():
    checker = checks("signed-echo")

    def send_echo(member, of):
        checker.echoed(member, echo(member, of), of.header.echo().statement)

    for of in (signed(1, A), signed(1, A), signed(1, B, NEXT), signed(2, B)):
        send_echo(0, of)
    send_echo(2, signed(1, B))
    with pytest.raises(Violation, match="consistency"):
        send_echo(0, signed(1, B))


def test_echo_of_a_missing_vector_breaks_availability():
    checker = checks()
    checker.has(PeerId(1), A)
    checker.said(PeerId(1), HeaderEcho(signed(3, A)))
    with breaks("availability"):
        checker.said(PeerId(0), HeaderEcho(signed(3, A)))


def test_certificate_requires_that_its_honest_signers_held_the_vector():
    checker, value = checks("signed-echo"), signed(3, A)
    for member in (0, 1):
        checker.has(PeerId(member), A)
    checker.said(PeerId(0), certificate(value, (0, 1, 3)))  # a Byzantine node need not hold the vector
    with breaks("availability"):
        checker.said(PeerId(0), certificate(value, (0, 1, 2)))


def test_forged_echoes_in_a_certificate_are_ignored():
    checker, value = checks("signed-echo"), signed(3, A)
    checker.said(PeerId(0), Certificate(value, ((PeerId(0), JUNK), (PeerId(1), JUNK), (PeerId(2), JUNK))))


# Accusations.


def test_accusing_an_honest_node_breaks_innocence():
    checker = checks()
    checker.accused(PeerId(0), ReportFault(BYZANTINE, Fault.MALFORMED))
    with breaks("innocence"):
        checker.accused(PeerId(0), ReportFault(PeerId(1), Fault.MALFORMED))


def test_invalid_proof_breaks_evidence():
    checker = checks()
    checker.accused(PeerId(0), ReportFault(BYZANTINE, Fault.EQUIVOCATED, proof(signed(3, A), signed(3, B))))
    for invalid in (
        Equivocation(signed(3, A), signed(3, A)),
        proof(signed(3, A), signed(3, B, NEXT)),
        proof(signed(3, A), signed(2, B)),
    ):
        with breaks("evidence"):
            checker.accused(PeerId(0), ReportFault(BYZANTINE, Fault.EQUIVOCATED, invalid))


def test_proof_of_equivocation_reaches_every_honest_node():
    checker, accusation = checks(), ReportFault(BYZANTINE, Fault.EQUIVOCATED, proof(signed(3, A), signed(3, B)))
    checker.told()
    for member in (0, 1):
        checker.accused(PeerId(member), accusation)
    checker.accused(PeerId(2), ReportFault(BYZANTINE, Fault.EQUIVOCATED))
    with breaks("evidence"):
        checker.told()
    checker.accused(PeerId(2), accusation)
    checker.told()


# Inputs of an aggregate.


def test_aggregating_fewer_values_than_a_quorum_is_a_violation():
    checker = checks()
    checker.mixes(PeerId(0), of(0, 1, 2))
    with breaks("quorum"):
        checker.mixes(PeerId(1), of(0, 1))


def test_aggregating_two_values_of_one_origin_breaks_consistency():
    checker = checks("trimmed", nodes=5)
    checker.mixes(PeerId(0), gathered({0: A, 1: A, 2: A, 4: A}))
    checker.mixes(PeerId(1), gathered({0: A, 1: A, 2: A, 4: A}))
    checker.mixes(PeerId(0), of(0, 1, 2, 4, slot=NEXT))
    with breaks("consistency"):
        checker.mixes(PeerId(2), gathered({0: A, 1: A, 2: A, 4: B}))


def test_plain_broadcast_allows_two_values_of_a_byzantine_origin():
    checker = checks("jungle-mda", nodes=7)
    checker.mixes(PeerId(0), gathered(dict.fromkeys(range(7), A)))
    checker.mixes(PeerId(1), gathered(dict.fromkeys(range(6), A) | {6: B}))


@pytest.mark.parametrize("recipe", ["jungle-rb", "jungle-mda"])
def test_aggregated_value_of_an_honest_node_must_be_its_proposal(recipe):
    checker = checks(recipe, nodes=7)
    for slot in (SLOT, NEXT):
        checker.said(PeerId(1), Proposal(signed(1, A, slot)))
    checker.mixes(PeerId(0), gathered(dict.fromkeys(range(7), A)))
    with breaks("validity"):
        checker.mixes(PeerId(0), gathered(dict.fromkeys(range(7), A) | {1: B}, NEXT))


def test_two_nodes_must_share_a_quorum_of_witnessed_values():
    checker = checks()
    checker.mixes(PeerId(0), of(0, 1, 2))
    checker.mixes(PeerId(1), of(0, 1, 2, 3))
    checker.mixes(PeerId(2), of(1, 2, 3, slot=NEXT))
    with breaks("witness"):
        checker.mixes(PeerId(2), of(1, 2, 3))


def test_witness_check_is_skipped_after_a_restart():
    checker = checks()
    checker.restarted()
    checker.mixes(PeerId(0), of(0, 1, 2))
    checker.mixes(PeerId(2), of(1, 2, 3))


def test_witness_check_needs_a_total_broadcast():
    checker = checks("trimmed", nodes=5)
    checker.mixes(PeerId(0), of(0, 1, 2, 3))
    checker.mixes(PeerId(1), of(1, 2, 3, 4))


# The aggregate.


def mixes_to(checker, me, rows, outcome, slot=SLOT):
    """member → row"""
    checker.mixed(PeerId(me), of(*rows, slot=slot), [rows[member] for member in sorted(rows)], outcome)


def other_rules():
    return [("trimmed", {"nodes": 5, "rule": "trimmed-mean"}), ("monna", {"nodes": 6, "rule": "median"})]


@pytest.mark.parametrize(("recipe", "chosen"), other_rules())
def test_trimmed_mean_and_median_must_stay_in_the_honest_range(recipe, chosen):
    byzantine = chosen["nodes"] - 1
    rows = {0: row(0, 5), 1: row(1, 6), 2: row(2, 7), byzantine: row(9, 9)}
    mixes_to(checks(recipe, **chosen), 0, rows, row(2, 5))
    for outside in (row(2.1, 6), row(-0.1, 6), row(1, 7.1), row(1, 4.9)):
        with breaks("validity"):
            mixes_to(checks(recipe, **chosen), 0, rows, outside)


def test_rounding_errors_are_allowed():
    rows = {0: row(1), 1: row(1), 2: row(1), 4: row(0)}
    mixes_to(checks("trimmed", rule="trimmed-mean", nodes=5), 0, rows, row(np.nextafter(np.float32(1), np.float32(2))))


def test_mean_may_leave_the_honest_range():
    beyond = checks("dsgd", f=1, beyond_the_bound=True)
    mixes_to(beyond, 0, {0: row(0), 1: row(1), 2: row(1), 3: row(1e6)}, row(2.5e5))


def test_more_than_f_byzantine_nodes_may_move_the_aggregate_anywhere():
    rows, outcome = {0: row(0), 1: row(1), 2: row(0), 4: row(9)}, row(9)
    mixes_to(checks("trimmed", rule="trimmed-mean", nodes=5, byzantine=2, beyond_the_bound=True), 0, rows, outcome)
    with breaks("validity"):
        mixes_to(checks("trimmed", rule="trimmed-mean", nodes=5), 0, rows, outcome)


def test_nearest_neighbour_averaging_moves_at_most_to_the_furthest_honest_row():
    rows = {0: row(0, 0), 1: row(3, 4), 2: row(1, 0), 5: row(100, 0)}
    mixes_to(checks("monna", nodes=6), 0, rows, row(5, 0))  # outside the range of coordinate 0, but near enough
    with breaks("validity"):
        mixes_to(checks("monna", nodes=6), 0, rows, row(5.1, 0))
    with breaks("validity"):
        mixes_to(checks("monna", nodes=6), 2, rows, row(5.6, 0))  # the furthest honest row is 4.47 away


def test_node_without_its_own_row_must_stay_in_the_honest_range():
    rows = {1: row(0), 2: row(1), 3: row(1), 5: row(9)}
    mixes_to(checks("monna", nodes=6), 0, rows, row(1))
    with breaks("validity"):
        mixes_to(checks("monna", nodes=6), 0, rows, row(1.5))


def test_minimum_diameter_averaging_stays_near_an_honest_row():
    rows = {0: row(0, 0), 1: row(3, 4), 2: row(1, 0), 6: row(100, 0)}
    mixes_to(checks("jungle-mda", nodes=7), 0, rows, row(6, 0))  # 5 from the row (1, 0)
    with breaks("validity"):
        mixes_to(checks("jungle-mda", nodes=7), 0, rows, row(6.1, 0))


# Agreement.


def agree(checker, before, after, slot=SLOT):
    """All honest nodes propose and aggregate. The Byzantine node is silent."""
    for member, vector in enumerate(before):
        checker.proposed(PeerId(member), slot, vector)
    rows = dict(enumerate(before))
    for member, vector in enumerate(after):
        mixes_to(checker, member, rows, vector, slot)


def test_trimmed_mean_must_halve_the_honest_spread_at_n4_f1():
    before = [row(0, 0), row(1, 10), row(1, 10)]
    agree(checks(), before, [row(0, 0), row(0.5, 5), row(0, 5)])
    for after in ([row(0, 0), row(0.51, 0), row(0, 0)], [row(0, 0), row(0, 5.1), row(0, 0)]):
        with breaks("agreement"):
            agree(checks(), before, after)


def test_nearest_neighbour_averaging_must_shrink_the_diameter_to_three_quarters_at_n6_f1():
    before = [row(0, 0), row(3, 4), *[row(0, 0)] * 3]
    agree(checks("monna", nodes=6), before, [row(0, 0), row(0, 3.75), *[row(0, 0)] * 3])
    with breaks("agreement"):
        agree(checks("monna", nodes=6), before, [row(0, 0), row(0, 3.8), *[row(0, 0)] * 3])


def test_diameter_is_checked_even_if_all_outputs_are_near_the_first():
    before = [row(0, 0), row(0, 4), *[row(0, 0)] * 3]
    agree(checks("monna", nodes=6), before, [row(0, 2), row(0, 0.5), row(0, 3.5), *[row(0, 2)] * 2])
    with breaks("agreement"):
        agree(checks("monna", nodes=6), before, [row(0, 2), row(0, 0.4), row(0, 3.5), *[row(0, 2)] * 2])


def test_diameter_covers_all_coordinates_and_is_exact_far_from_zero():
    vectors = np.random.default_rng(0).normal(size=(5, 40_000)).astype(np.float32)
    for some in (vectors, 1000 + vectors, vectors[:1]):
        pairs = [float(np.linalg.norm(a.astype(np.float64) - b)) for a in some for b in some]
        assert diameter(some) == pytest.approx(max(pairs), rel=1e-12)


def test_vectors_of_checked_slots_are_dropped():
    for checker in (checks(), checks("dsgd", f=0, byzantine=0)):
        for slot in (SLOT, NEXT):
            agree(checker, [row(0), row(1), row(1)], [row(0.5), row(0.5), row(0.5)], slot)
        assert not checker._inputs
        assert not checker._outputs


def test_agreement_is_checked_after_the_last_honest_aggregate():
    checker, before = checks(), [row(0), row(1), row(1)]
    agree(checker, before, [row(0), row(1)])
    with breaks("agreement"):
        mixes_to(checker, 2, dict(enumerate(before)), row(0))


def test_agreement_check_is_skipped_after_a_restart():
    checker = checks()
    checker.restarted()
    agree(checker, [row(0), row(1), row(1)], [row(0), row(1), row(1)])


def test_agreement_check_needs_a_theorem():
    median = checks("trimmed", rule="median", nodes=6)
    agree(median, [row(0), row(1), *[row(1)] * 3], [row(0), row(1), *[row(1)] * 3])


# A single broadcast.


@pytest.mark.parametrize("kind", ["signed-echo", "reliable"])
def test_delivering_different_digests_breaks_consistency(kind):
    checker = checks(kind)
    checker.delivered(PeerId(0), A)
    checker.delivered(PeerId(1), A)
    with breaks("consistency"):
        checker.delivered(PeerId(2), B)


def test_plain_broadcast_may_deliver_different_digests():
    checker = checks("plain")
    checker.delivered(PeerId(0), A)
    checker.delivered(PeerId(1), B)


@pytest.mark.parametrize("kind", ["plain", "signed-echo", "reliable"])
def test_delivered_digest_must_be_the_honest_origins_proposal(kind):
    checker = checks(kind)
    checker.said(PeerId(0), Proposal(signed(0, A)))
    checker.delivered(PeerId(1), A)
    with breaks("validity"):
        checker.delivered(PeerId(1), B)


HONEST = {PeerId(0), PeerId(1), PeerId(2)}


def test_unfinished_honest_node_breaks_liveness():
    checks().ended(HONEST, None)
    with breaks("liveness"):
        checks().ended(HONEST - {2}, None)


@pytest.mark.parametrize("kind", ["plain", "signed-echo", "reliable"])
def test_broadcast_of_an_honest_origin_must_reach_all(kind):
    checks(kind).ended(HONEST, PeerId(0))
    with breaks("liveness"):
        checks(kind).ended(HONEST - {1}, PeerId(0))


def test_reliable_broadcast_of_a_byzantine_origin_reaches_all_or_none():
    checks().ended(HONEST, BYZANTINE)
    checks("reliable").ended(set(), BYZANTINE)
    with breaks("totality"):
        checks("reliable").ended({PeerId(0)}, BYZANTINE)


def test_totality_check_is_skipped_after_a_restart():
    checker = checks("reliable")
    checker.restarted()
    checker.ended({PeerId(0)}, BYZANTINE)


@pytest.mark.parametrize("kind", ["plain", "signed-echo"])
def test_other_broadcasts_of_a_byzantine_origin_may_reach_some(kind):
    checks(kind).ended({PeerId(0)}, BYZANTINE)


# Memory.


def keeping(agreements=0, deferred=0, vectors=0):
    protocol = SimpleNamespace(agreements=range(agreements), deferred=SimpleNamespace(longest_queue=deferred))
    return SimpleNamespace(member=PeerId(0), steps=SimpleNamespace(protocol=protocol, vectors=range(vectors)))


def test_memory_bound_depends_on_n_and_retained_steps():
    checker = checks("jungle-rb", sub_rounds=1)
    most = {"agreements": 5 * 2, "deferred": DEFERRED_MAX, "vectors": 3 * 4 * 5 * 2}
    checker.bounded(keeping(**most))
    for what in most:
        with breaks("memory"):
            checker.bounded(keeping(**most | {what: most[what] + 1}))
