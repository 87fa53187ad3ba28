"""Tests the faults of each schedule, and that honest nodes finish under all of them."""

from itertools import product
from random import Random

import pytest

from p2pnode.testbed.simulation import schedules
from p2pnode.testbed.simulation.schedules import HEAL_AT, RUSHING_SCHEDULE, SCHEDULES
from p2pnode.testbed.simulation.sweep import ATTACKS_IN_TURN, ROUND_ATTACKS_IN_TURN, network_class
from tests.scenarios import ran, scenario

SEEDS = range(40)


class Recorder:
    """A network that records a schedule's operations and their times."""

    def __init__(self, name, seed):
        self.scenario = scenario("reliable", ("silent",), nodes=5)
        self.random = Random(f"{seed}")
        self.newest_first = False
        self.blocked = set()
        self.noted = []
        self.blocked_then = []
        self._due = []
        self._now = 0.0
        SCHEDULES[name](self)
        self.blocked_at_first = set(self.blocked)
        for time, action, arguments in sorted(self._due, key=lambda entry: entry[0]):
            self._now = time
            action(*arguments)
            self.blocked_then.append(set(self.blocked))

    def others(self, me):
        return tuple(peer for peer in self.scenario.committee.members if peer != me)

    def at(self, time, action, *arguments):
        assert time >= 0
        self._due.append((time, action, arguments))

    def __getattr__(self, name):
        assert name in ("sever", "connect", "schedule_crash", "restart", "let_through"), name
        return lambda *members: self.noted.append((name, *members, self._now))

    def of(self, name):
        return [entry[1:] for entry in self.noted if entry[0] == name]


def between(group, members=range(5)):
    """The ordered pairs from a group to all other members."""
    return {(a, b) for a, b in product(members, members) if a in group and b not in group}


def group_of(pairs):
    return {a for a, _ in pairs}


# The schedules.


def test_random_schedule_adds_no_faults():
    for seed in SEEDS:
        quiet = Recorder("random", seed)
        assert (quiet.noted, quiet.blocked, quiet.blocked_then, quiet.newest_first) == ([], set(), [], False)


def test_newest_first_adds_no_other_faults():
    strange = Recorder("newest-first", 0)
    assert strange.newest_first
    assert (strange.noted, strange.blocked, strange.blocked_then) == ([], set(), [])


def test_starve_one_blocks_one_honest_node_in_one_or_both_directions():
    seen = set()
    for seed in SEEDS:
        starved = Recorder("starve-one", seed)
        assert starved.blocked_then == starved.noted == []
        for victim in starved.scenario.honest:
            to, of = between(set(range(5)) - {victim}), between({victim})
            for ways, pairs in (("to", to), ("from", of), ("both", to | of)):
                if starved.blocked == pairs:
                    seen.add((victim, ways))
    assert {victim for victim, _ in seen} == {0, 1, 2, 3}
    assert {ways for _, ways in seen} == {"to", "from", "both"}


def test_partition_blocks_both_directions_and_one_way_partition_one():
    for seed in SEEDS:
        for name, both in (("partition", True), ("one-way-partition", False)):
            parted = Recorder(name, seed)
            assert parted.blocked_at_first == set()
            if both:
                group = {0} | {peer for peer in range(1, 5) if (0, peer) not in parted.blocked}
                assert parted.blocked == between(group) | between(set(range(5)) - group)
            else:
                assert parted.blocked == between(group_of(parted.blocked))
            assert parted.noted == []


def test_partitions_cover_every_group():
    groups = {frozenset(group_of(Recorder("one-way-partition", seed).blocked)) for seed in range(200)}
    assert len(groups) > 20


def test_swizzle_clog_blocks_random_nodes_and_unblocks_them_all():
    orders = set()
    for seed in SEEDS:
        clogged = Recorder("swizzle-clog", seed)
        assert clogged.blocked_then[-1] == set()
        before = set()
        clogs = []
        unclogs = []
        for pairs in clogged.blocked_then:
            now = {member for member in range(5) if between({member}) <= pairs}
            assert pairs == {(a, b) for a, b in product(range(5), repeat=2) if a != b and {a, b} & now}
            clogs += sorted(now - before)
            unclogs += sorted(before - now)
            before = now
        assert len(clogged.of("let_through")) == len(clogged.blocked_then) // 2
        assert clogged.of("let_through")[-1][0] <= HEAL_AT
        orders.add(clogs == unclogs)
    assert orders == {True, False}


def test_isolate_one_cuts_and_restores_all_links_of_one_honest_node():
    victims = set()
    for seed in SEEDS:
        lonely = Recorder("isolate-one", seed)
        lost, back = lonely.of("sever"), lonely.of("connect")
        victim = lost[0][0]
        assert (
            [entry[:2] for entry in lost]
            == [entry[:2] for entry in back]
            == [(victim, peer) for peer in lonely.others(victim)]
        )
        assert lost[0][2] <= back[0][2] <= HEAL_AT
        victims.add(victim)
    assert victims == {0, 1, 2, 3}


def test_crash_stops_and_restarts_honest_nodes():
    counts = set()
    for seed in SEEDS:
        crashed = Recorder("crash", seed)
        stopped, started = crashed.of("schedule_crash"), crashed.of("restart")
        assert sorted(member for member, _ in stopped) == sorted(member for member, _, _ in started)
        assert not any(power_cut for _, power_cut, _ in started)
        for member, when in stopped:
            assert member in crashed.scenario.honest
            assert when <= HEAL_AT
            assert any(again == member and later >= when for again, _, later in started)
        counts.add(len(stopped))
    assert counts == {1, 2, 3, 4}


def test_power_cut_stops_one_several_or_all_honest_nodes_at_nearly_the_same_time():
    stopped_nodes, kinds = set(), set()
    for seed in SEEDS:
        dark = Recorder("power-cut", seed)
        stopped, started = dark.of("schedule_crash"), dark.of("restart")
        times = [when for _, when in stopped]
        assert max(times) - min(times) < 1.5
        back = {member: when for member, _, when in started}
        assert back.keys() == {member for member, _ in stopped}
        assert all(when <= back[member] <= HEAL_AT for member, when in stopped)
        stopped_nodes.add(frozenset(back))
        kinds |= {power_cut for _, power_cut, _ in started}
    assert {len(nodes) for nodes in stopped_nodes} == {1, 2, 3, 4}
    assert kinds == {True, False}, "a node that lost power forgets what was not durable"


@pytest.mark.parametrize("name", ["crash", "power-cut"])
def test_no_node_crashes_after_healing(monkeypatch, name):
    monkeypatch.setattr(schedules, "_sometime", lambda random: HEAL_AT)
    for seed in SEEDS:
        assert {when for _, when in Recorder(name, seed).of("schedule_crash")} == {HEAL_AT}


@pytest.mark.long
@pytest.mark.parametrize("name", SCHEDULES)
@pytest.mark.parametrize(
    ("recipe", "attacks", "chosen"),
    [
        ("reliable", ("equivocate",), {}),
        ("trimmed", ("selective",), {"nodes": 5}),
        ("jungle-rb", ("withhold",), {"steps": 1}),
    ],
)
def test_honest_nodes_finish_under_every_schedule(name, recipe, attacks, chosen):
    for seed in range(0, 6, 2):
        network, _ = ran(recipe, attacks, name, seed=seed, **chosen)
        assert network.finished == set(network.scenario.honest)


@pytest.mark.long
@pytest.mark.parametrize(("recipe", "in_turn"), [("trimmed", ATTACKS_IN_TURN), ("consensus", ROUND_ATTACKS_IN_TURN)])
def test_guarantees_hold_when_the_attackers_rush(recipe, in_turn):
    for seed, attacks in enumerate(in_turn):
        one = scenario(recipe, attacks, RUSHING_SCHEDULE, nodes=5, steps=3)
        network_class(one)(one, seed).run()
