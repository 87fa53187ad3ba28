"""A certificate counts only with a quorum of different members, in its own network."""

from dataclasses import replace

import pytest

from p2pnode.protocols import change
from p2pnode.protocols.change import DOCUMENT_BYTES_MAX, STOP_SPREAD_MAX, Change, Offer, Renewal, are_close
from p2pnode.protocols.committee import Committee
from p2pnode.protocols.votes import verify_decision
from tests.changes import carried, decision, prepared, stops
from tests.ideal import NETWORK, verify

FOUR = Committee(4, 1)
CHANGE = Change(b"add e", 20)
DECISION = decision(3, CHANGE, 0, 1, 3)


def test_decision_convinces_anyone_with_the_genesis():
    assert verify_decision(DECISION, NETWORK, FOUR, verify)
    assert not verify_decision(DECISION, b"m" * 32, FOUR, verify)


@pytest.mark.parametrize(
    "other",
    [
        replace(DECISION, ballot=4),
        replace(DECISION, change=replace(CHANGE, step=21)),
        replace(DECISION, change=replace(CHANGE, document=b"add f")),
        replace(DECISION, signatures=()),
        replace(DECISION, signatures=DECISION.signatures[:2]),
        replace(DECISION, signatures=DECISION.signatures[:1] * 3),
        replace(DECISION, signatures=DECISION.signatures[::-1]),
        replace(DECISION, signatures=prepared(3, CHANGE, 0, 1, 3).signatures),
        decision(3, CHANGE, 1, 3, 4),
        decision(3, CHANGE, -1, 1, 3),
    ],
)
def test_no_other_decision_holds(other):
    assert not verify_decision(other, NETWORK, FOUR, verify)


def test_change_ends_with_the_last_stop_of_a_quorum():
    offered = Offer(0, carried(b"add e"), stops({0: 17, 2: 20, 3: 18}))
    assert offered.change == CHANGE
    assert offered.holds(NETWORK, FOUR, verify)
    for false in (
        stops({0: 17, 2: 20}),
        stops({0: 17, 2: 20})[:1] * 3,
        ((0, 18, stops({0: 17})[0][2]), *offered.stops[1:]),
        (),
    ):
        assert not replace(offered, stops=false).holds(NETWORK, FOUR, verify)
    assert not replace(offered, carried=carried(b"add e", 0, 1)).holds(NETWORK, FOUR, verify)


def test_one_member_cannot_put_off_a_change_for_long():
    assert are_close([5, 10, 10 + STOP_SPREAD_MAX], FOUR)
    assert not are_close([5, 10, 11 + STOP_SPREAD_MAX], FOUR)
    assert are_close([5, 10, 10 + STOP_SPREAD_MAX], Committee(3, 0))


def test_leader_renews_only_what_was_prepared_before():
    assert Renewal(4, prepared(3, CHANGE)).holds(NETWORK, FOUR, verify)
    assert not Renewal(3, prepared(3, CHANGE)).holds(NETWORK, FOUR, verify)
    assert not Renewal(4, replace(prepared(3, CHANGE), ballot=2)).holds(NETWORK, FOUR, verify)


def test_statement_fits_into_a_journal_record():
    requests = [change.approval(NETWORK, b"x" * DOCUMENT_BYTES_MAX), change.stop(NETWORK, 2**63 - 1)]
    assert all(len(request.statement) + len(request.slot_key) < 200 for request in requests)
    assert change.step_of_stop(requests[1].statement) == 2**63 - 1
