"""The benchmark of delays compares attacked rounds with calm ones."""

import pytest

from benchmarks.attacks.delays import measure

pytestmark = pytest.mark.long


def test_stalling_leader_costs_a_timeout_and_the_wait_for_locks_in_its_turn():
    calm, stalled = measure(["stall"], 4, 4, 1.0)
    assert calm.mean_s == pytest.approx(1.7, abs=0.1)
    assert stalled.target_s == 2 * calm.mean_s + 5
    assert stalled.longest_s - calm.longest_s == pytest.approx(2.5, abs=0.2)
    assert (stalled.within_target, stalled.honest_counted) == (True, 1)
