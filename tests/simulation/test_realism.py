"""The simulator's links and checks behave as those of a real network, also after a restart."""

import pytest

from p2pnode.network.health.liveness import HEARTBEAT_S, SILENCE_S
from p2pnode.testbed.simulation.invariants import Violation
from p2pnode.testbed.simulation.learners import RandomLearner
from tests.scenarios import network, ran, use_schedule


def test_half_open_link_delivers_nothing_until_its_heartbeats_are_missed(monkeypatch):
    use_schedule(monkeypatch, lambda one: one.at(1.0, one.silence, 0, 1))
    _, seen = ran("trimmed", ("silent",), nodes=5)
    resumed = min(one.time for one in seen if {one.source, one.to} == {0, 1} and one.time > 1.0)
    assert SILENCE_S - HEARTBEAT_S < resumed < SILENCE_S + 3 * HEARTBEAT_S


@pytest.mark.parametrize("broadcast", ["signed-echo", "reliable"])
def test_contraction_is_checked_after_a_restart(monkeypatch, broadcast):
    def restart(one):
        one.at(0.5, one.schedule_crash, 0)
        one.at(1.0, one.restart, 0)

    use_schedule(monkeypatch, restart)
    monkeypatch.setattr(RandomLearner, "mix", lambda self, step, exchange, rows, own, _: (rows[own], (own,)))
    with pytest.raises(Violation, match="agreement"):
        network("trimmed", nodes=5, broadcast=broadcast).run()
