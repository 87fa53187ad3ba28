"""False claims of a power cut cost the honest nodes no training, in simulated networks."""

from collections import Counter

import pytest

from p2pnode.protocols.steps.skipping import SkipTimer
from p2pnode.testbed.simulation import network as simulated
from p2pnode.testbed.simulation.speeds import Speeds
from p2pnode.testbed.simulation.sweep import run_one
from tests.scenarios import sweep, use_schedule

LIAR = ("false-start", "withhold")
FAST = Speeds(0.001, 0.001)


def run(monkeypatch, speeds, steps, attack=LIAR, after_step_2=lambda network: None, recipe="trimmed", **chosen):
    """The steps that each honest node took, and the virtual seconds."""
    use_schedule(monkeypatch, lambda network: setattr(network, "speeds", speeds))
    monkeypatch.setattr(simulated, "HEAL_AT", 0.0)
    taken = Counter()

    def committed(member, step, model):
        taken[member] += 1
        if (member, step) == (0, 3):
            network.at(network.now, after_step_2, network)

    scenario = sweep(recipe, attack, steps=steps, **{"nodes": 5} | chosen).scenario(0)
    network = simulated.SimulatedNetwork(scenario, 0, committed=committed)
    network.run()
    return taken, network.now


@pytest.mark.parametrize(
    "speeds",
    [Speeds(0.05, 8.0), Speeds(0.05, 180.0), Speeds(0.01, 0.01, {0: 300.0})],
    ids=["slow links", "minutes a vector", "one slow gradient"],
)
def test_slow_network_takes_every_step(monkeypatch, speeds):
    taken, _ = run(monkeypatch, speeds, 16)
    assert [taken[member] for member in (1, 2, 3)] == [16] * 3


def test_slow_circles_take_every_step(monkeypatch):
    taken, _ = run(monkeypatch, Speeds(0.05, 60.0), 4, recipe="circles", nodes=10, options=(("circle", 8),))
    assert set(taken.values()) == {4}


@pytest.mark.parametrize(("speeds", "least"), [(FAST, 28), (Speeds(0.01, 0.01, dict.fromkeys(range(5), 5.0)), 32)])
def test_liar_that_is_needed_costs_at_most_an_eighth_and_nothing_of_slow_steps(monkeypatch, speeds, least):
    def away(network):
        network.schedule_crash(0)
        network.at(network.now + 500, network.restart, 0)

    taken, _ = run(monkeypatch, speeds, 32, after_step_2=away)
    assert min(taken[member] for member in (1, 2, 3)) >= least


def test_real_power_cut_beside_a_silent_member_costs_seconds(monkeypatch):
    def cut(network):
        network.schedule_crash(0)
        network.at(network.now + 1, network.restart, 0, True)

    monkeypatch.setattr(simulated, "RESERVED_STEPS", (8,))
    taken, seconds = run(monkeypatch, FAST, 34, ("silent",), cut)
    assert 30 <= taken[1] < 34
    assert seconds < 60


def test_simulator_finds_nodes_that_follow_a_claim_as_soon_as_they_stall(monkeypatch):
    monkeypatch.setattr(SkipTimer, "wait_s", lambda self, stalled_s, connected: stalled_s)
    one = sweep("trimmed", ("false-start",), "any-speed", nodes=5, steps=8)
    assert next(broken.found for seed in range(50) for broken in run_one(one, seed).broken).startswith("work:")
