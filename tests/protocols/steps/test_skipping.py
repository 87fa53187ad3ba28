"""False claims of a power cut cost the honest nodes no training."""

from collections import Counter

import pytest

from p2pnode.protocols.effects import Hello
from p2pnode.protocols.steps.effects import Received, Stalled
from p2pnode.protocols.steps.skipping import SkipTimer
from p2pnode.testbed.simulation import network as simulated
from p2pnode.testbed.simulation.speeds import Speeds
from p2pnode.testbed.simulation.sweep import run_one
from tests.scenarios import sweep, use_schedule
from tests.stepping import deliver, protocol_for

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
    taken, _ = run(monkeypatch, speeds, 16, rule="trimmed-mean")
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


# The rules of the wait, one by one. The run has 800 steps, of which an eighth is 100.


def waiting(f, step_s, steps_taken=4):
    """A node that lacks one vector, while f members are silent and one claims to have lost power for three steps."""
    protocol = protocol_for(f)
    timer = SkipTimer(protocol.skips)
    timer.note(0.0)
    for step in range(1, steps_taken + 1):
        protocol.progress.jump(step)
        timer.note(step * step_s)
        timer.note((step + 0.5) * step_s)
    deliver(protocol, *range(1, 3 * f))
    protocol.handle(Received(4 * f, Hello(steps_taken + 3)))
    assert protocol.skips.target == steps_taken + 3
    return protocol, timer


@pytest.mark.parametrize(
    ("step_s", "steps_taken", "skipped", "unconfirmed", "seconds"),
    [
        pytest.param(0.1, 4, 0, 0, 5, id="fast steps"),
        pytest.param(4.0, 4, 0, 0, 2 * 3 * 4, id="twice the skipped steps"),
        pytest.param(0.1, 0, 0, 0, 3 * 600, id="first step"),
        pytest.param(5.0, 4, 0, 0, 3 * 600, id="slow steps"),
        pytest.param(60.0, 4, 0, 0, 3 * 100 * 60, id="very slow steps"),
        pytest.param(0.1, 4, 97, 97, 5, id="up to an eighth"),
        pytest.param(0.1, 4, 98, 98, 600, id="one step more"),
        pytest.param(0.1, 4, 102, 102, 600 * 2**4, id="five steps more"),
        pytest.param(0.1, 4, 300, 0, 600 * 2**2, id="confirmed jumps double nothing"),
    ],
)
def test_wait_before_a_skip_grows_with_what_a_lie_would_cost(step_s, steps_taken, skipped, unconfirmed, seconds):
    protocol, timer = waiting(1, step_s, steps_taken)
    protocol.skips.steps, protocol.skips.unconfirmed = skipped, unconfirmed
    assert timer.wait_s(5.0, (1, 2)) == seconds


@pytest.mark.parametrize("f", [1, 2, 3])
def test_node_waits_longer_while_a_quorum_is_connected_and_keeps_up(f):
    protocol, timer = waiting(f, 0.1)
    slow = 3 * f
    protocol.handle(Received(slow, Hello(2)))
    assert timer.wait_s(5.0, range(1, slow + 1)) == 5
    protocol.handle(Received(slow, Hello(3)))
    assert (timer.wait_s(5.0, range(1, slow + 1)), timer.wait_s(5.0, range(1, slow))) == (40, 5)


def test_skips_add_up_and_their_waits_do_not_count_as_steps():
    protocol, timer = waiting(1, 0.1, steps_taken=1)
    protocol.handle(Stalled())
    timer.note(1000.0)
    deliver(protocol, 1, 2)
    protocol.handle(Received(4, Hello(6)))
    assert timer.wait_s(10.0, ()) == 10
    protocol.handle(Stalled())
    skips = protocol.skips
    assert (protocol.position.step, skips.in_vain, skips.steps, skips.unconfirmed) == (50, 2, 49, 49)
    protocol.handle(Stalled())
    assert (protocol.position.step, skips.in_vain) == (50, 2), "no member claims a later step"
