"""Echoes go in batches, and decisions only to peers that need them. Neither costs a round its time."""

from collections import Counter
from statistics import fmean

import pytest

from p2pnode.protocols.effects import Certificate, Echo, Proposal
from p2pnode.protocols.header import BATCH_MAX
from p2pnode.protocols.rounds.choosing import BALLOT_S, UNDECIDED_SHARE
from p2pnode.protocols.rounds.effects import SendRound, SendUpdate
from p2pnode.protocols.rounds.messages import UnionOffer
from p2pnode.protocols.rounds.round import Round
from p2pnode.protocols.rounds.transfers.budget import Budget
from p2pnode.protocols.votes import Commit, Decision, Prepare
from tests.simulation.sites import Sites, run


@pytest.mark.long
def test_echoes_go_in_full_batches_but_for_the_quorum_and_the_last_update(monkeypatch):
    sizes, echo = [], Round.echo

    def counted(self, count, sign_batch):
        return echo(self, count, sizes.append if self.party.me == 0 else None)

    monkeypatch.setattr(Round, "echo", counted)
    network = run([0.1 + member / 500 for member in range(16)], 1)
    assert [len(batch) for batch in sizes] == [BATCH_MAX, 2, 5]
    assert all(all(network.counts(member)) for member in range(16))


class Mute(Sites):
    """The last member stays connected, and gives its update to nobody."""

    def _perform(self, process, action):
        if process.member != 6 or not isinstance(action, SendUpdate):
            super()._perform(process, action)


@pytest.mark.long
@pytest.mark.parametrize("work_s", [1.2, 3])
def test_echoes_that_wait_for_a_mute_member_do_not_make_a_slow_one_late(monkeypatch, work_s):
    charged, charge = set(), Budget.charge
    monkeypatch.setattr(Budget, "charge", lambda self, peer, *cost: charged.add(peer) or charge(self, peer, *cost))
    assert all(run((1,) * 5 + (work_s, 1), 4, kind=Mute).counts(5))
    assert charged == {6}


class Starving(Sites):
    """Member 4 is honest, but slow. The last two keep their updates from member 0, and do not echo member 1."""

    def _perform(self, process, action):
        body = action.message.body if isinstance(action, SendRound) else None
        if process.member == 4 and isinstance(body, Proposal):
            self._at_time(self.now + 8, super()._perform, process, action)
        elif process.member > 4 and isinstance(body, Proposal | Certificate) and body.origin == process.member:
            super()._perform(process, SendRound(action.message, tuple(peer for peer in action.to if peer != 0)))
        elif not (process.member > 4 and isinstance(body, Echo) and body.origin == 1):
            super()._perform(process, action)


@pytest.mark.long
def test_members_that_keep_updates_from_a_peer_cannot_make_it_shut_out_an_honest_one():
    assert all(run((0.5,) * 7, 12, kind=Starving).counts(1))


class Withholding(Sites):
    """Member 5 proposes at once and withholds its certificate, and member 6 is silent. Both come a little too late."""

    def _perform(self, process, action):
        body = action.message.body if isinstance(action, SendRound) else None
        if process.member > 4 and isinstance(body, Certificate if process.member == 5 else Proposal):
            self._at_time(self.now + 116, super()._perform, process, action)
        else:
            super()._perform(process, action)


@pytest.mark.long
def test_members_that_keep_echoes_waiting_do_not_lengthen_their_own_grace():
    assert fmean(run((60, 60.1, 60.2, 60.3, 60.4, 59.9, 59.9), 8, kind=Withholding).seconds) < 2 * 60


class Counting(Sites):
    lost = ()

    def __init__(self, *arguments):
        super().__init__(*arguments)
        self.said = Counter()

    def _perform(self, process, action):
        if isinstance(action, SendRound):
            self.said[type(action.message.body)] += len(action.to)
            if isinstance(action.message.body, self.lost):
                action = SendRound(action.message, tuple(peer for peer in action.to if peer != 0))
        super()._perform(process, action)


@pytest.mark.long
def test_members_that_all_commit_send_no_decision():
    said = run((0.1,) * 7, 4, kind=Counting).said
    assert said[Commit] + said[Decision] == 4 * 7 * 6


def test_member_that_gets_no_commit_learns_the_decision_after_a_while(monkeypatch):
    monkeypatch.setattr(Counting, "lost", Commit)
    network = run((0.1,) * 4, 4, kind=Counting)
    assert all(network.counts(0))
    assert max(network.seconds) < UNDECIDED_SHARE * BALLOT_S + 0.2


class SlowLeaders(Sites):
    """Member 4 is honest, but slow to answer. The last two answer as slowly, and take their time when they lead."""

    def _perform(self, process, action):
        if process.member >= 4 and isinstance(action, SendUpdate):
            self._at_time(self.now + 2, super()._perform, process, action)
        elif process.member > 4 and isinstance(action, SendRound) and isinstance(action.message.body, UnionOffer):
            self._at_time(self.now + 5, super()._perform, process, action)
        else:
            super()._perform(process, action)


@pytest.mark.long
def test_leaders_that_stretch_the_timeout_and_use_it_are_passed_over():
    assert sum(seconds > 6 for seconds in run((1,) * 7, 16, kind=SlowLeaders).seconds) <= 2


class Distant(Sites):
    """Honest member 4 is far away. The last two do not echo member 3, and 6 keeps its own messages from member 4."""

    def _perform(self, process, action):
        body = action.message.body if isinstance(action, SendRound) else None
        if process.member < 4 and isinstance(action, SendUpdate) and action.to == 4:
            self._at_time(self.now + 1, super()._perform, process, action)
        elif process.member == 6 and isinstance(body, Proposal | Certificate):
            super()._perform(process, SendRound(action.message, tuple(peer for peer in action.to if peer != 4)))
        elif not (process.member > 4 and isinstance(body, Echo) and body.origin == 3):
            super()._perform(process, action)


@pytest.mark.long
def test_distant_member_holds_its_last_echoes_no_longer_than_a_near_one():
    assert max(run((0.1,) * 7, 4, kind=Distant).seconds) < 0.1 + 1 + 1.25 + 0.2


def test_leader_is_not_charged_for_a_decision_that_comes_late(monkeypatch):
    monkeypatch.setattr(Counting, "lost", Commit)
    monkeypatch.setattr(Budget, "charge", lambda *_: pytest.fail("an honest member is charged"))
    run((0.1,) * 4, 4, message_s=0.14, kind=Counting)


class LocksOne(Sites):
    """Member 3 offers to two honest members, sends its prepare to one of them after `late_s`, and never commits."""

    late_s = 0.0

    def _perform(self, process, action):
        body = action.message.body if process.member == 3 and isinstance(action, SendRound) else None
        if isinstance(body, UnionOffer):
            super()._perform(process, SendRound(action.message, (0, 1)))
        elif isinstance(body, Prepare):
            self._at_time(self.now + self.late_s, super()._perform, process, SendRound(action.message, (0,)))
        elif not isinstance(body, Commit | Decision):
            super()._perform(process, action)


@pytest.mark.long
@pytest.mark.parametrize(("late_s", "stalls"), [(0.0, 0), (1.9, 1)])
def test_leader_that_lets_one_member_lock_stalls_no_round_for_free(monkeypatch, late_s, stalls):
    monkeypatch.setattr(LocksOne, "late_s", late_s)
    assert sum(seconds > 0.5 for seconds in run((0.1,) * 4, 8, kind=LocksOne).seconds) == stalls
