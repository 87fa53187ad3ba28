"""A site that takes ten minutes to load loses no round, and one that never comes delays the start once."""

from dataclasses import replace
from math import inf
from random import Random

import pytest

from p2pnode.config.site.node_config import START_WAIT_S
from p2pnode.node.events import Log
from p2pnode.protocols.rounds.effects import Hurry, MakeUpdate
from p2pnode.protocols.rounds.timing.loading import QUIET_S
from p2pnode.testbed.simulation.rounds.network import RoundNetwork
from p2pnode.testbed.simulation.schedules import SCHEDULES, TIMELY_SCHEDULE
from p2pnode.testbed.simulation.speeds import Speeds
from p2pnode.testbed.simulation.sweep import Sweep

LOAD_S, TRAIN_S, STEPS = 600.0, 60.0, 4


class Waiting(RoundNetwork):
    """Members with `start_wait_s`, which is the default unless `waits` has another."""

    def __init__(self, scenario, seed, waits=()):
        self._start_waits = dict(waits)
        super().__init__(scenario, seed)

    def _nominal_plan(self, member, plan):
        return replace(super()._nominal_plan(member, plan), start_wait_s=self._start_waits.get(member, START_WAIT_S))

    def _timely(self):
        """The usual bounds on the time of a round do not include the wait."""
        return set(), self._plan.final


class Staggered(Waiting):
    """A timely network whose members are down for the given spans: (member, from, until)."""

    _troubles = ("",)

    def __init__(self, spans, seed=0, n=4, attacks=(), waits=(), train_s=TRAIN_S):
        f = (n - 1) // 3
        sweep = Sweep(n, f * bool(attacks), f, "consensus", (attacks,), (TIMELY_SCHEDULE,), STEPS)
        super().__init__(sweep.scenario(seed), seed, waits)
        self.speeds = Speeds(0.01, 0.1, dict.fromkeys(range(n), train_s), timely=True)
        self.fault_stretch = 1 / self.speeds.fault_scale
        self.spans, self.notices, self.began, self.hurried = spans, [], {}, set()

    def _plan_faults(self):
        for member, since, until in self.spans:
            if since:
                self.at(since, self._stop, self._of[member][0])
            else:
                self._stop(self._of[member][0])
            if until < inf:
                self.at(until, self.restart, member, True)

    def _heal(self):
        """Only the spans bring members back."""

    def _perform(self, process, action):
        if isinstance(action, Log) and action.event == "waits for start":
            self.notices.append((process.member, action.peer, self.now, action.fields["reason"]))
        elif isinstance(action, MakeUpdate) and process.member in self._honest:
            self.began.setdefault(action.slot, self.now)
        elif isinstance(action, Hurry) and process.rounds.training:
            self.hurried.add(process.member)
        super()._perform(process, action)

    def lost(self):
        """Run, and return the honest members that some round lacks."""
        self.run()
        return {one for choice in self.round_checks.choices.values() for one in self._honest - set(choice.origins)}

    @property
    def waited_s(self):
        """The time of the run beyond its training."""
        return sum(self.costs.seconds.values()) - len(self.round_checks.choices) * self.speeds.gradient_s[0]


def loading(seed, power_cut, waits=()):
    """Any members take up to ten minutes to load, one of them the whole time."""
    random = Random(seed)
    n, train_s = random.choice((4, 4, 5, 7)), random.choice((1.0, TRAIN_S, 300.0))
    cut = random.uniform(0.5, STEPS - 1.5) * train_s if power_cut else 0.0
    delays = [LOAD_S] + [random.choice((0.0, random.uniform(0, LOAD_S / 2))) for _ in range(n - 1)]
    random.shuffle(delays)
    spans = [(member, cut, cut + 1 + delay) for member, delay in enumerate(delays)]
    return Staggered(spans, seed, n, waits=waits, train_s=train_s)


@pytest.mark.long
@pytest.mark.parametrize("power_cut", [False, True])
@pytest.mark.parametrize("seed", range(8))
def test_slow_loaders_count_in_every_round_and_the_network_begins_with_the_last(seed, power_cut):
    network = loading(seed, power_cut)
    assert not network.lost()
    assert power_cut or not network.hurried
    assert network.waited_s < LOAD_S + 15 + power_cut * network.speeds.gradient_s[0]


@pytest.mark.parametrize("power_cut", [False, True])
def test_without_the_wait_the_slow_loader_loses_rounds(power_cut):
    assert loading(1, power_cut, waits=dict.fromkeys(range(7), 0.0)).lost()


@pytest.mark.long
@pytest.mark.parametrize("n", [4, 7])
@pytest.mark.parametrize("linked", [False, True])
def test_absent_or_mute_members_together_delay_the_start_once(n, linked):
    network = Staggered([], n=n, attacks=("silent",))
    for one in network.scenario.byzantine_members:
        network.spans += [] if linked else [(one, 0, inf)]
        network.blocked.update((one, peer) for peer in network.others(one))
    assert not network.lost()
    assert min(network.began.values()) == pytest.approx(START_WAIT_S, abs=1)
    patiences = linked * STEPS * 2 * TRAIN_S  # a mute member costs these in any network
    assert network.waited_s < START_WAIT_S + patiences + 15


@pytest.mark.long
def test_member_that_comes_last_and_stalls_gets_the_usual_patience():
    late, prompt = (Staggered([], attacks=("slow-drip",)) for _ in range(2))
    late.spans = [(one, 0, LOAD_S) for one in late.scenario.byzantine_members]
    assert not late.lost() | prompt.lost()
    assert late.waited_s == pytest.approx(LOAD_S + prompt.waited_s, abs=5)


@pytest.mark.long
@pytest.mark.parametrize("attack", ["just-in-time", "zero-steps", "false-state", "censor", "equivocate"])
def test_byzantine_member_that_does_not_wait_cannot_end_the_wait(attack):
    network = Staggered([], attacks=(attack,))
    network = Staggered([], attacks=(attack,), waits=dict.fromkeys(network.scenario.byzantine_members, 0.0))
    network.spans = [(network.scenario.honest[0], 0, LOAD_S)]
    assert not network.lost()


def test_wait_counts_from_when_the_network_could_begin():
    assert not Staggered([(2, 0, 7200), (3, 0, 7200 + LOAD_S)]).lost()


def without_one(restarts=(), waits=()):
    """A network in which the Byzantine member never comes. `restarts` and `waits` count the honest members."""
    scenario = Staggered([], attacks=("silent",)).scenario
    spans = [(scenario.byzantine_members[0], 0, inf), *((scenario.honest[i], at, at + 1) for i, at in restarts)]
    network = Staggered(spans, attacks=("silent",), waits={scenario.honest[i]: seconds for i, seconds in waits})
    assert not network.lost()
    return network


@pytest.mark.parametrize("at", [START_WAIT_S - 100, START_WAIT_S + 1.5 * TRAIN_S])
def test_restart_of_one_member_does_not_repeat_the_wait(at):
    assert without_one(restarts=[(0, at)]).waited_s < START_WAIT_S + 2 * TRAIN_S


def test_each_site_names_the_absent_member_the_time_and_a_remedy_that_works():
    network = without_one()
    (absent,) = network.scenario.byzantine_members
    assert sorted(one[:2] for one in network.notices) == [(me, absent) for me in network.scenario.honest]
    _, _, at, reason = network.notices[0]
    assert at == pytest.approx(QUIET_S, abs=1)
    assert f"in {START_WAIT_S - QUIET_S:.0f} s" in reason
    assert "start_wait_s = 0 in node.toml at 2 sites" in reason
    assert without_one(waits=[(0, 0.0), (1, 0.0)]).waited_s < 2 * TRAIN_S
    assert without_one(waits=[(0, 0.0)]).waited_s > START_WAIT_S


def test_sites_that_start_together_report_nothing():
    network = Staggered([(3, 0, QUIET_S / 2)])
    assert not network.lost()
    assert not network.notices


@pytest.mark.long
@pytest.mark.parametrize("schedule", SCHEDULES)
def test_guarantees_hold_under_faults(schedule):
    sweep = Sweep(4, 1, 1, "consensus", (("equivocate",), ("silent",)), (schedule,), 3)
    network = Waiting(sweep.scenario(seed := len(schedule)), seed)
    network.run()
    assert network.finished == set(network.scenario.honest)
