"""Patient nodes count a slow member, and lose little time on one that is silent."""

import pytest

from p2pnode.testbed.simulation import network as simulated
from p2pnode.testbed.simulation.speeds import Speeds
from tests.scenarios import network, use_schedule

STEPS = 6


def run(monkeypatch, patience, gradient_s, attacks=(), **chosen):
    """How often member 0 aggregated member 4, whose gradients take so long, and when it last aggregated."""
    use_schedule(monkeypatch, lambda one: setattr(one, "speeds", Speeds(0.001, 0.001, {4: gradient_s})))
    monkeypatch.setattr(simulated, "HEAL_AT", 0.0)
    one = network("trimmed", attacks, nodes=5, steps=STEPS, options=(("patience", patience),), **chosen)
    mixes, seen = one.checks.mixes, []

    def watch(me, gathered):
        mixes(me, gathered)
        if me == 0:
            seen.append((4 in dict(gathered.values), one.now))

    one.checks.mixes = watch
    one.run()
    return sum(counted for counted, _ in seen), seen[-1][1]


@pytest.mark.parametrize("broadcast", ["signed-echo", "reliable"])
def test_slow_member_counts_only_with_patience_and_nobody_waits_longer_than_it_needs(monkeypatch, broadcast):
    assert run(monkeypatch, 0, 10.0, broadcast=broadcast)[0] == 0
    assert run(monkeypatch, 30, 10.0, broadcast=broadcast) == (STEPS, pytest.approx(STEPS * 10, abs=2))


def test_silent_member_costs_the_patience_once(monkeypatch):
    assert run(monkeypatch, 30, 0.0, ("silent",)) == (0, pytest.approx(30, abs=2))


def test_member_that_withholds_its_vectors_costs_at_most_the_patience_in_each_step(monkeypatch):
    assert 30 <= run(monkeypatch, 30, 0.0, ("slow-drip",))[1] <= STEPS * 31
