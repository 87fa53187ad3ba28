"""f members cost a bounded time and no honest update, and slow honest sites still count."""

from math import inf
from statistics import fmean

import pytest

from p2pnode.config.consensus import GROWN_PATIENCE_S
from p2pnode.protocols.rounds.choosing import BALLOT_S
from p2pnode.protocols.rounds.effects import ApplyChoice, Forget, SendRound, SendUpdate
from p2pnode.protocols.rounds.messages import Lacks, RoundMessage
from p2pnode.protocols.rounds.transfers import pace
from p2pnode.protocols.rounds.transfers.budget import Budget
from p2pnode.protocols.rounds.transfers.retention import Retention
from p2pnode.protocols.votes import Wish
from p2pnode.storage.round_log import FILE_STEPS
from p2pnode.testbed.simulation.rounds.network import RoundNetwork
from tests.simulation.sites import LOCAL_STEPS, MBIT_20, Sites, run

MODEL = 10_000_000


@pytest.mark.long
@pytest.mark.parametrize("attack", ["unfinished", "trickle", "ignore-requests"])
@pytest.mark.parametrize("needed", [(), ("false-state",)], ids=["alone", "victim is needed"])
def test_member_whose_downloads_are_held_up_counts_in_every_round(attack, needed):
    network = run((1,) * 4, 10, (attack, *needed), parameters=MODEL)
    assert all(network.counts(2))
    assert max(network.seconds) < 2


@pytest.mark.long
@pytest.mark.parametrize("n", [7, 13])
def test_adjacent_holders_that_ignore_one_member_cost_a_second_at_most(n):
    assert max(run((0.1,) * n, 3, ("ignore-requests", "false-state")).seconds) < 1.2


class Late(Sites):
    """The last member takes its time, whatever it is told."""

    def _perform(self, process, action):
        (RoundNetwork if process.member == 3 else Sites)._perform(self, process, action)


@pytest.mark.long
@pytest.mark.parametrize(("work_s", "late_s"), [(0.05, 4.9), (60, 179), (300, 899)])
def test_member_that_comes_just_in_time_is_not_awaited_in_every_round(monkeypatch, work_s, late_s):
    network = run((work_s,) * 3 + (late_s,), 16, kind=Late)
    assert fmean(network.seconds) <= 2 * work_s + 1
    assert network.counts(3)[:2] == [True, True]
    monkeypatch.setattr(Budget, "charge", lambda *_: None)
    assert run((work_s,) * 3 + (late_s,), 4, kind=Late).seconds == pytest.approx([late_s] * 4, abs=0.1)


@pytest.mark.long
def test_attacker_that_keeps_up_with_the_rounds_to_come_just_in_time_does_not_double_them():
    assert fmean(run((60,) * 7, 16, ("just-in-time=0.99",)).seconds) < 2 * 60


class HangingUp(Sites):
    """The last member sends no update, and closes its links just before the patience ends."""

    def _perform(self, process, action):
        if process.member != 3 or not isinstance(action, SendUpdate):
            super()._perform(process, action)
        else:
            self._at_time(self.now + 178, self._hang_up, action.to, action.slot)

    def _hang_up(self, peer, slot):
        if slot not in self.round_checks.choices:
            self.sever(3, peer)
            self._at_time(self.now + 1, self.connect, 3, peer)


def test_member_that_hangs_up_before_the_patience_ends_pays_for_the_wait():
    seconds = run((60, 60, 60, 0), 8, kind=HangingUp).seconds
    assert seconds[0] == pytest.approx(178, abs=1)
    assert fmean(seconds) < 2 * 60


@pytest.mark.long
@pytest.mark.parametrize("n", [4, 7, 13])
def test_each_leader_that_stalls_costs_its_timeout_and_is_then_passed_over(n):
    f = (n - 1) // 3
    network = run((0.01,) * n, f + 2, ("stall",), wanted=lambda one: (one._network[0] + 1) % n == n - f)
    assert network.seconds == pytest.approx([0, 2 * f + 0.5] + [0] * f, abs=0.2)


def test_ballots_decide_when_a_message_takes_longer_than_the_first_ones():
    assert all(run((1,) * 7, 2, ("stall",), message_s=5).counts(0))


@pytest.mark.long
@pytest.mark.parametrize("work_s", [0.1, 60, 300])
def test_site_that_is_three_times_slower_counts_in_every_round_with_most_of_its_steps(work_s):
    network = run((work_s,) * 6 + (3 * work_s,), 10)
    assert all(network.counts(6))
    assert min(network.local_steps[6]) >= 0.6 * LOCAL_STEPS


@pytest.mark.long
@pytest.mark.parametrize(("work_s", "share"), [(10, 0.8), (7, 0.25)])
def test_site_whose_upload_takes_longer_than_the_training_counts_in_every_round(work_s, share):
    """It takes 12.4 seconds."""
    network = run((work_s,) * 7, 10, parameters=MODEL, links={6: MBIT_20})
    assert all(network.counts(6))
    assert min(network.local_steps[6]) >= share * LOCAL_STEPS
    assert network.updates_sent == 10 * 7 * 6


def test_no_update_is_sent_twice_if_all_links_are_slow():
    network = run((1, 2, 3, 4), 3, parameters=MODEL, links=dict.fromkeys(range(4), MBIT_20))
    assert network.updates_sent == 3 * 4 * 3
    assert all(all(network.counts(member)) for member in range(4))


class SlowToApply(Sites):
    """The last member needs so many seconds to apply its first round."""

    seconds_lost = 0.0

    def _perform(self, process, action):
        if process.member == 3 and isinstance(action, ApplyChoice) and action.slot.step == 0:
            process.busy_until = self.now + self.seconds_lost
        super()._perform(process, action)


@pytest.mark.long
@pytest.mark.parametrize(("seconds_lost", "states"), [(8, 0), (14, 1)], ids=["one round", "two rounds"])
def test_member_fetches_a_state_only_if_its_peers_have_forgotten_its_round(monkeypatch, seconds_lost, states):
    monkeypatch.setattr(Retention, "of", lambda *_: Retention(1, 1, 1))
    monkeypatch.setattr(SlowToApply, "seconds_lost", seconds_lost)
    network = run((1,) * 4, 12, kind=SlowToApply)
    assert network.round_checks.adoptions == states
    assert network.counts(3)[-1]


class Forgetful(Sites):
    """Two members tell a third that they no longer have the attacker's first update."""

    def _perform(self, process, action):
        if isinstance(action, SendUpdate) and action.to == 2 and action.slot.step == 0 and process.member < 2:
            choice = self.round_checks.choices.get(action.slot)
            if choice is not None and (3, action.digest) in choice.updates:
                action = SendRound(RoundMessage(action.slot, Lacks(action.digest)), (2,))
        super()._perform(process, action)


def test_holder_that_trickles_cannot_keep_a_member_from_fetching_a_state():
    network = run((1,) * 4, 6, ("trickle=3600",), parameters=MODEL, kind=Forgetful)
    assert network.round_checks.adoptions == 1
    assert network.counts(2)[-1]


class Restarting(RoundNetwork):
    """The first member restarts in round 27. `forgets` has what it forgets from then on."""

    forgets = None

    def _perform(self, process, action):
        if process.member == 0 and isinstance(action, ApplyChoice) and action.slot.step == 27 and self.forgets is None:
            self.forgets = []
            self.schedule_crash(0)
            self._at_time(self.now + 0.1, self.restart, 0)
        elif process.member == 0 and isinstance(action, Forget) and self.forgets is not None:
            self.forgets.append(action.step)
        super()._perform(process, action)


@pytest.mark.long
def test_restarted_member_forgets_whole_files_of_its_log(monkeypatch):
    monkeypatch.setattr(Retention, "of", lambda *_: Retention.within(100))
    assert run((1,) * 4, 42, kind=Restarting).forgets == [FILE_STEPS, 2 * FILE_STEPS, 3 * FILE_STEPS]


class Counting(Sites):
    """Counts the wishes for another ballot."""

    wishes = 0

    def _perform(self, process, action):
        self.wishes += isinstance(action, SendRound) and isinstance(action.message.body, Wish)
        super()._perform(process, action)


@pytest.mark.long
@pytest.mark.parametrize("message_s", [1.5, 10])
def test_first_ballot_decides_although_all_messages_are_slow(monkeypatch, message_s):
    network = run((0.1,) * 7, 3, message_s=message_s, kind=Counting)
    assert network.wishes == 0
    monkeypatch.setattr(pace, "ROUND_TRIPS", 0)
    fixed = run((0.1,) * 7, 3, message_s=message_s, kind=Counting)
    assert fixed.wishes >= 3 * 7
    if message_s > BALLOT_S:  # Otherwise the first ballot still decides in spite of the wishes.
        assert sum(fixed.seconds) > sum(network.seconds)


PAUSE_S = 100_000


def seconds_after_a_pause(moment, attack):
    """The machine of all four members stands still at that moment of a round that the attacker leads."""

    class Paused(Sites):
        def _plan_faults(self):
            self._at_time(moment / (self.speeds.fault_scale * self.fault_stretch), self._pause)

        def _pause(self):
            self.now += PAUSE_S

    network = run((0.01,) * 4, 1, (attack,), kind=Paused, wanted=lambda one: one._network[0] % 4 == 3)
    return sum(network.seconds) - PAUSE_S


@pytest.mark.long
@pytest.mark.parametrize(("attack", "patience_s"), [("stall", 0), ("silent", GROWN_PATIENCE_S)])
def test_pause_of_the_machine_is_not_taken_for_a_round_trip(monkeypatch, attack, patience_s):
    delays = {moment: seconds_after_a_pause(moment / 1000, attack) for moment in range(1, 21, 2)}
    assert max(delays.values()) < patience_s + 80
    monkeypatch.setattr(pace, "RISE_MAX_S", inf)
    assert seconds_after_a_pause(max(delays, key=delays.get) / 1000, attack) > PAUSE_S
