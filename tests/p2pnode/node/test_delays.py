"""Delays, deadlines and stragglers, in virtual time."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pnode.node.delays import ENTERED_MAX, FIRST_S, FLOOR_S, WINDOW, DelayEstimator, K, Straggler
from p2pnode.protocols.circle import Circle, Deal
from p2pnode.protocols.committee import Committee
from p2pnode.protocols.header import Slot

STEP_S = 100.0
"""Time between slots: longer than any delay in these tests."""


def estimator(n=5, f=1):
    return DelayEstimator(0, Committee(n, f))


def play(one, slot, at, delays):
    """Enter a slot, and let each vector arrive after its delay; None means never."""
    one.enter(slot, at)
    for delay, peer in sorted((delay, peer) for peer, delay in delays.items() if delay is not None):
        one.record_arrivals(slot, {peer}, at + delay)


def trained(delays, slots=WINDOW, n=5, f=1):
    """An estimator after some slots with these delays, and the start time of the next slot."""
    one = estimator(n, f)
    for step in range(slots):
        play(one, Slot(step), step * STEP_S, delays)
    return one, slots * STEP_S


def test_deadline_is_the_median_plus_k_deviations():
    one, _ = trained({1: 1.0, 2: 2.0, 3: 3.0, 4: 7.0})
    assert one.deadline(Slot(99)) == 2.5 + K * 1.0


def test_deadline_needs_enough_members_and_has_a_minimum():
    one = estimator()
    assert (one.knows(Slot(0)), one.deadline(Slot(0)), one.late(1e9)) == (False, FIRST_S, ())
    play(one, Slot(0), 0.0, {1: 0.0, 2: 0.0})
    assert (one.knows(Slot(0)), one.deadline(Slot(0))) == (False, FIRST_S), "one of these two may lie"
    one.record_arrivals(Slot(0), {3}, 0.0)
    assert (one.knows(Slot(0)), one.deadline(Slot(0))) == (True, FLOOR_S)


def test_deadline_adapts_to_a_slower_network_within_a_window():
    one, at = trained(dict.fromkeys(range(1, 5), 0.5))
    assert one.deadline(Slot(0)) == 0.5
    for step in range(WINDOW):
        play(one, Slot(WINDOW + step), at + step * STEP_S, dict.fromkeys(range(1, 5), 20.0))
    assert one.deadline(Slot(0)) == 20.0


def test_each_kind_of_slot_has_its_own_deadline():
    one = estimator()
    for step in range(WINDOW):
        play(one, Slot(step), step * STEP_S, dict.fromkeys(range(1, 5), 30.0))
        play(one, Slot(step, 0, 1), step * STEP_S + 40, dict.fromkeys(range(1, 5), 2.0))
        play(one, Slot(step, 1), step * STEP_S + 50, dict.fromkeys(range(1, 5), 4.0))
    assert [one.deadline(slot) for slot in (Slot(9), Slot(9, 0, 1), Slot(9, 0, 2), Slot(9, 1))] == [30.0, 2.0, 2.0, 4.0]
    assert (one.knows(Slot(9, 1, 1)), one.deadline(Slot(9, 1, 1))) == (False, FIRST_S)


def test_member_is_late_from_the_deadline_until_its_vector_arrives():
    one, at = trained(dict.fromkeys(range(1, 5), 2.0))
    slot = Slot(WINDOW)
    play(one, slot, at, {1: 0.1, 2: 0.2, 3: 0.3})
    assert one.deadline(slot) == 2.0
    assert one.late(at + 2.0) == ()
    assert one.late(at + 2.5) == (Straggler(4, slot, 2.5, 2.0),)
    one.record_arrivals(slot, {4}, at + 3.0)
    assert one.late(at + 99.0) == ()


def test_silent_member_is_late_since_its_first_missing_vector():
    one, at = trained(dict.fromkeys(range(1, 5), 1.0))
    for step in range(3 * ENTERED_MAX):
        play(one, Slot(WINDOW + step), at + step * STEP_S, {1: 1.0, 2: 1.0, 3: 1.0})
    now = at + 3 * ENTERED_MAX * STEP_S
    assert one.late(now) == (Straggler(4, Slot(WINDOW), now - at, 1.0),)
    assert len(one.recent(10**6)) <= ENTERED_MAX


def test_lagging_member_is_awaited_in_the_slot_after_its_latest_vector():
    one, at = trained(dict.fromkeys(range(1, 5), 1.0))
    slots = [Slot(WINDOW + step) for step in range(5)]
    for step, slot in enumerate(slots):
        play(one, slot, at + step, {1: 0.1, 2: 0.1, 3: 0.1})
    one.record_arrivals(slots[0], {4}, at + 5)
    assert one.late(at + 6) == (Straggler(4, slots[1], 5.0, 1.0),)
    one.record_arrivals(slots[3], {4}, at + 6)
    assert one.late(at + 6) == (Straggler(4, slots[4], 2.0, 1.0),)
    one.record_arrivals(slots[1], {4}, at + 7)
    assert one.late(at + 7) == (Straggler(4, slots[4], 3.0, 1.0),), "nor is one owed again because an older one came"
    one.record_arrivals(slots[4], {4}, at + 8)
    assert one.late(at + 99) == ()


def test_recent_slots_are_those_with_missing_vectors():
    one = estimator()
    play(one, Slot(0), 0.0, dict.fromkeys(range(1, 5), 0.0))
    play(one, Slot(1), 1.0, {1: 0.0})
    play(one, Slot(2), 2.0, {})
    assert one.recent(1) == [Slot(2)]
    assert one.recent(9) == [Slot(2), Slot(1)]


def test_entering_a_slot_twice_changes_nothing():
    one = estimator()
    one.enter(Slot(0), 0.0)
    one.enter(Slot(0), 50.0)
    assert one.late(FIRST_S + 1) == tuple(Straggler(peer, Slot(0), FIRST_S + 1, FIRST_S) for peer in range(1, 5))


def test_repeated_arrival_counts_once():
    one, at = trained({1: 0.0, 2: 2.0, 3: 2.0, 4: 2.0})
    for _ in range(4 * WINDOW):
        one.record_arrivals(Slot(0), {2, 3, 4}, at)
    assert one.deadline(Slot(0)) == 2.0


def test_single_member_waits_for_no_one():
    one = estimator(1, 0)
    one.enter(Slot(0), 0.0)
    assert (one.late(1e9), one.recent(9), one.knows(Slot(0))) == ((), [], False)


@st.composite
def _games(draw):
    """(n, f, byzantine, slots): the members' delays in each slot. Byzantine ones may never send."""
    f = draw(st.integers(1, 3))
    n = draw(st.integers(3 * f + 2, 3 * f + 5))
    byzantine = set(range(n - f, n))
    honest = st.floats(0.0, 5.0)
    lie = st.none() | st.sampled_from([0.0, STEP_S - 1]) | st.floats(0.0, STEP_S - 1)
    slot = st.fixed_dictionaries({peer: lie if peer in byzantine else honest for peer in range(1, n)})
    return n, f, byzantine, draw(st.lists(slot, min_size=1, max_size=2 * WINDOW))


@pytest.mark.long
@given(_games())
def test_f_byzantine_members_cannot_move_the_deadline_beyond_its_bounds(game):
    n, f, byzantine, slots = game
    one, honest_delays = estimator(n, f), []
    for step, delays in enumerate(slots):
        play(one, Slot(step), step * STEP_S, delays)
        honest_delays += [delay for peer, delay in delays.items() if peer not in byzantine]
        least, most = min(honest_delays), max(honest_delays)
        assert max(FLOOR_S, least) <= one.deadline(Slot(step)) <= max(FLOOR_S, most + K * (most - least)) + 1e-9


def test_members_of_an_earlier_circle_are_not_late_and_their_delays_are_replaced():
    one = estimator()
    play(one, Slot(0), 0.0, {1: 0.0, 2: 0.0, 3: 0.0, 4: None})
    assert [late.peer for late in one.late(STEP_S)] == [4]
    dealt = Deal(b"", 0, 9, 4)
    one.set_members(Circle(5, 1, 0, dealt))
    assert [late.peer for late in one.late(STEP_S)] == [4] * (4 in dealt.neighbours(0))
    for step in range(1, 3):
        play(one, Slot(step), step * STEP_S, dict.fromkeys(dealt.neighbours(0), 9.0))
    assert one.deadline(Slot(0)) == 9.0
    assert one.late(9 * STEP_S) == ()
