"""Tests whole networks under every attack and schedule. `p2pnode simulate` runs more seeds."""

import pytest

import p2pnode.protocols.steps.meeting
import p2pnode.testbed.simulation.network
from p2pnode.protocols.broadcasts.kinds import BROADCASTS
from p2pnode.protocols.effects import Echo
from p2pnode.protocols.header import SIGNATURE_BYTES, PeerId
from p2pnode.testbed.simulation.network import SimulatedNetwork
from p2pnode.testbed.simulation.schedules import SCHEDULES
from p2pnode.testbed.simulation.sweep import ATTACKS_IN_TURN, Sweep, run_one
from tests.scenarios import Away

SEEDS = len(ATTACKS_IN_TURN) * len(SCHEDULES)
"""Covers each attack under each schedule once."""


def sweep(recipe, nodes, f=1, attacks=ATTACKS_IN_TURN, schedules=tuple(SCHEDULES), steps=2, **options):
    options = {"byzantine": f, "f": f, "recipe": recipe, "attacks": attacks, "schedules": schedules} | options
    return Sweep(nodes=nodes, steps=steps, **options)


def broken(one, seeds):
    return [(found.found, found.command) for seed in seeds for found in run_one(one, seed).broken]


@pytest.mark.parametrize(
    "one",
    [
        sweep("signed-echo", 4),
        sweep("direct-echo", 4),
        sweep("reliable", 4),
        sweep("plain", 2),
        sweep("shown", 4),
        sweep("trimmed", 5),
        pytest.param(sweep("trimmed", 6, broadcast="plain"), marks=pytest.mark.long),
        pytest.param(sweep("trimmed", 5, broadcast="direct-echo"), marks=pytest.mark.long),
        pytest.param(sweep("trimmed", 4, broadcast="reliable"), marks=pytest.mark.long),
        pytest.param(sweep("monna", 6), marks=pytest.mark.long),
        sweep("jungle-rb", 4, sub_rounds=1),
        pytest.param(sweep("jungle-mda", 7, sub_rounds=1, steps=1), marks=pytest.mark.long),
    ],
    ids=lambda one: f"{one.recipe} {one.broadcast or ''} n={one.nodes}",
)
def test_smallest_committee_keeps_every_guarantee_under_every_attack_and_schedule(one):
    """A recipe meets each attack and each schedule. Only the broadcasts meet every pair, to save time."""
    seeds = range(SEEDS) if one.recipe in BROADCASTS else range(one.nodes % 5, SEEDS, 5)
    assert broken(one.checked(), seeds) == []


def test_circles_keep_every_guarantee():
    one = sweep("circles", 10, steps=5, options=(("circle", 8), ("slices", 2)))
    assert broken(one.checked(), range(0, SEEDS, 31)) == []


@pytest.mark.parametrize("recipe", ["signed-echo", "reliable"])
def test_two_byzantine_nodes_of_seven_break_no_broadcast(recipe):
    assert broken(sweep(recipe, 7, f=2), range(0, SEEDS, 3)) == []


def test_guarantees_hold_with_growing_sub_rounds():
    assert broken(sweep("jungle-rb", 4, steps=4), range(0, SEEDS, 25)) == []


def test_slices_keep_every_guarantee():
    """Values stay in their places, and after the last pass the honest models are near each other in all of them."""
    one = sweep("trimmed", 5, steps=5, options=(("slices", 3),))
    assert broken(one.checked(), range(0, SEEDS, 10)) == []


@pytest.mark.parametrize("seed", [0, 7])
def test_byzantine_node_makes_no_other_skip_a_slice_in_the_last_pass(monkeypatch, seed):
    """An honest node is away for long. A quorum lacks one more, which says that it waits in a later step."""
    monkeypatch.setattr(p2pnode.testbed.simulation.network, "HEAL_AT", 500.0)
    attack = ("withhold", "false-start")
    one = sweep("trimmed", 5, attacks=(attack,), schedules=("starve-one",), steps=4, options=(("slices", 3),))
    assert broken(one, [seed]) == []


def test_reliable_broadcast_with_33_silent_nodes_of_100():
    silent = sweep("reliable", 100, f=33, attacks=(("silent",),), schedules=("random",))
    tally = run_one(silent, 0)
    assert tally.broken == []
    assert tally.deliveries > 10_000


@pytest.mark.parametrize(
    ("one", "seeds"),
    [
        (sweep("trimmed", 5, schedules=("power-cut",), steps=6), range(len(ATTACKS_IN_TURN))),
        (sweep("jungle-rb", 4, schedules=("power-cut",), steps=5, sub_rounds=1), range(0, len(ATTACKS_IN_TURN), 2)),
    ],
    ids=lambda one: getattr(one, "recipe", ""),
)
def test_network_continues_after_power_cuts_of_one_several_or_all_nodes(monkeypatch, one, seeds):
    monkeypatch.setattr(p2pnode.protocols.steps.meeting, "RESERVED_STEPS_MAX", 2)  # as 64 in a long run
    assert broken(one, seeds) == []


# Below the bound.


def first_break(one, seeds):
    return next((seed, found.found) for seed in range(seeds) for found in run_one(one, seed).broken)


@pytest.mark.parametrize(
    ("recipe", "nodes", "f"), [("reliable", 3, 1), ("reliable", 6, 2), ("signed-echo", 3, 1), ("direct-echo", 3, 1)]
)
def test_broadcast_stalls_if_a_third_of_the_nodes_is_silent(recipe, nodes, f):
    seed, found = first_break(sweep(recipe, nodes, f, (("silent",),), beyond_the_bound=True), 1)
    assert (seed, found.split(":")[0]) == (0, "liveness")


def test_reliable_broadcast_splits_with_more_than_f_byzantine_nodes():
    one = sweep("reliable", 4, 1, (("equivocate", "selective"),), byzantine=2, beyond_the_bound=True)
    kinds = {found.found.split(":")[0] for seed in range(100) for found in run_one(one, seed).broken}
    assert kinds & {"consistency", "totality"}


# Crashes between any two actions.


@pytest.mark.parametrize("recipe", ["trimmed", "jungle-rb"])
def test_node_that_crashes_between_any_two_actions_stays_consistent_and_finishes(recipe):
    nodes = 5 if recipe == "trimmed" else 4
    one = sweep(recipe, nodes, attacks=(("equivocate",),), schedules=("random",), steps=2, sub_rounds=1)
    events = Counting(one.scenario(0), 0)
    events.run()
    for event in range(0, events.handled, 1 if recipe == "trimmed" else 8):  # reliable broadcast has many more
        Stopping(one.scenario(0), 0, {PeerId(0)}, event).run()


@pytest.mark.parametrize("recipe", ["trimmed", "jungle-rb"])
def test_network_finishes_after_all_nodes_crash_at_once(recipe):
    nodes = 5 if recipe == "trimmed" else 4
    one = sweep(recipe, nodes, attacks=(("silent",),), schedules=("random",), steps=2, sub_rounds=1)
    events = Counting(one.scenario(0), 0)
    events.run()
    for event in range(0, events.handled, 2 if recipe == "trimmed" else 8):
        Stopping(one.scenario(0), 0, set(one.scenario(0).honest), event).run()


class Counting(SimulatedNetwork):
    """Counts the batches that member 0 handles."""

    handled = 0

    def _handle(self, process, event):
        self.handled += process.member == 0
        super()._handle(process, event)


class Stopping(Counting):
    """Crashes members while member 0 handles one event, and restarts them later."""

    def __init__(self, scenario, seed, doomed, event):
        super().__init__(scenario, seed)
        self.doomed, self.event = doomed, event

    def _handle(self, process, event):
        if process.member == 0 and self.handled == self.event:
            for member in sorted(self.doomed):
                self.schedule_crash(member)
                self.at(self.now + 1.0 + member, lambda member=member: self.restart(member))
        super()._handle(process, event)


class CutAtBatches(SimulatedNetwork):
    """Now and then, an honest node crashes or loses its power while it sends the echoes of a batch signature."""

    def __init__(self, *arguments):
        super().__init__(*arguments)
        self.power_cuts = []

    def _run_batch(self, process, actions):
        echoes = [one.message for one in actions if isinstance(getattr(one, "message", None), Echo)]
        has_batch = any(len(echo.signature) > SIGNATURE_BYTES for echo in echoes)
        if not (has_batch and process.member in self._honest and self.random.random() < 0.3):
            super()._run_batch(process, actions)
            return
        process.crash_after = self.random.randrange(len(actions))
        super()._run_batch(process, actions)
        self._stop(process)
        self.power_cuts.append(self.random.random() < 0.5)
        self.at(self.now + 1.0, self.restart, process.member, self.power_cuts[-1])


def test_guarantees_hold_although_crashes_and_power_cuts_meet_batch_signatures():
    one = sweep("trimmed", 5, attacks=(("equivocate",), ("twins",), ("selective",)), schedules=("random",), steps=4)
    power_cuts = []
    for seed in range(12):
        network = CutAtBatches(one.scenario(seed), seed)
        network.run()
        power_cuts += network.power_cuts
    assert min(power_cuts.count(True), power_cuts.count(False)) >= 3


def test_node_far_behind_catches_up_by_joining_a_later_step():
    """Member 0 is offline while the others take more steps than they retain."""
    one = sweep("trimmed", 5, attacks=((),), byzantine=0, schedules=("random",), steps=12)
    network = Away(one.scenario(0), 0, until=8)
    network.run()
    assert network.jumps == 1
    assert network.adopted[-1] == 11
    assert len(network.adopted) < 12
