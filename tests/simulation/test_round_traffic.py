"""Echoes go in batches, and decisions only to peers that need them. Neither costs a round its time."""

from collections import Counter

import pytest

from p2pnode.protocols.header import BATCH_MAX
from p2pnode.protocols.rounds.choosing import BALLOT_S
from p2pnode.protocols.rounds.effects import SendRound, SendUpdate
from p2pnode.protocols.rounds.round import Round
from p2pnode.protocols.rounds.sequence import UNDECIDED_SHARE
from p2pnode.protocols.rounds.transfers.budget import Budget
from p2pnode.protocols.votes import Commit, Decision
from tests.simulation.sites import Sites, run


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


@pytest.mark.parametrize("work_s", [1.2, 3])
def test_echoes_that_wait_for_a_mute_member_do_not_make_a_slow_one_late(monkeypatch, work_s):
    charged, charge = set(), Budget.charge
    monkeypatch.setattr(Budget, "charge", lambda self, peer, *cost: charged.add(peer) or charge(self, peer, *cost))
    assert all(run((1,) * 5 + (work_s, 1), 4, kind=Mute).counts(5))
    assert charged == {6}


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


def test_members_that_all_commit_send_no_decision():
    said = run((0.1,) * 7, 4, kind=Counting).said
    assert said[Commit] + said[Decision] == 4 * 7 * 6


def test_member_that_gets_no_commit_learns_the_decision_after_a_while(monkeypatch):
    monkeypatch.setattr(Counting, "lost", Commit)
    network = run((0.1,) * 4, 4, kind=Counting)
    assert all(network.counts(0))
    assert max(network.seconds) < UNDECIDED_SHARE * BALLOT_S + 0.2
