import pytest

from p2pnode.protocols.ballots import Votes
from p2pnode.protocols.header import Slot
from p2pnode.protocols.rounds.effects import Kept, MakeUpdate, RoundReceived, SendRound, StateReady
from p2pnode.protocols.rounds.messages import Begin, RoundMessage, Vouch
from p2pnode.protocols.rounds.plan import CLOSING, TRAINING, Plan
from p2pnode.protocols.rounds.sequence import Rounds
from tests.ideal import party

STATE = bytes(32)


def trains(step=0, first_step=0, *, kept=None, f=1, ahead=(), behind=(), convicted=(), restart_s=900.0):
    """Whether member 0 of four makes its update, once the peers `ahead` are in its round, and others in an earlier."""
    plan = Plan(first_step, 9, {TRAINING: 8, CLOSING: 8}, 8, 5.0, start_wait_s=restart_s, first_wait_s=900.0)
    rounds = Rounds(party(0, 4, f), plan, slot := plan.at(step), kept or Kept(), None)
    rounds.attendance.convicted.update(convicted)
    rounds.start()
    rounds.take(StateReady(slot, STATE, slot), 0.0)
    for peer, at in [*((one, slot) for one in ahead), *((one, plan.first) for one in behind)]:
        rounds.connected(peer)
        rounds.take(RoundReceived(peer, RoundMessage(at, Vouch(STATE, 1))), 0.0)
    effects = rounds.proceed(0.0)
    for peer in told_to_begin(effects):
        rounds.take(RoundReceived(peer, RoundMessage(slot, Begin())), 0.0)
    return any(isinstance(effect, MakeUpdate) for effect in effects + rounds.proceed(0.0))


def told_to_begin(effects):
    return [peer for one in effects if isinstance(one, SendRound) and one.message.body == Begin() for peer in one.to]


def started(n, f, wait_s):
    plan = Plan(0, 9, {TRAINING: 8}, 8, 5.0, first_wait_s=wait_s)
    rounds = Rounds(party(0, n, f), plan, plan.first, Kept(), None)
    rounds.start()
    rounds.take(StateReady(plan.first, STATE, plan.first), 0.0)
    return rounds


def test_member_repeats_the_begin_of_f_plus_1_peers_and_trains_on_that_of_n_minus_f_members():
    rounds, seen = started(7, 2, 900.0), []
    for peer in (1, 1, 2, 3, 4):
        rounds.take(RoundReceived(peer, RoundMessage(rounds.position, Begin())), 0.0)
        seen.append((len(told_to_begin(rounds.proceed(0.0))), rounds.training))
    assert seen == [(0, False), (0, False), (0, False), (6, False), (0, True)]
    rounds.connected(5)
    assert told_to_begin(rounds.proceed(0.0)) == [5]


def test_member_that_does_not_wait_sends_begin_only_in_answer():
    rounds = started(4, 1, 0.0)
    rounds.connected(1)
    assert not told_to_begin(rounds.proceed(0.0))
    rounds.take(RoundReceived(1, RoundMessage(rounds.position, Begin())), 0.0)
    assert told_to_begin(rounds.proceed(0.0)) == [1, 2, 3]


@pytest.mark.parametrize("step", [0, 5])
def test_member_trains_once_all_that_are_not_convicted_are_in_its_round(step):
    assert not trains(step, ahead=(1, 2))
    assert trains(step, ahead=(1, 2, 3))
    assert trains(step, ahead=(1, 2), convicted=(3,))


def test_peer_that_still_replays_its_log_is_awaited():
    assert not trains(5, ahead=(1, 2), behind=(3,))


def test_change_of_members_is_no_start_but_a_later_restart_is():
    assert trains(3, first_step=3)
    assert not trains(3, first_step=3, kept=Kept(votes={Slot(3, TRAINING): Votes()}))
    assert not trains(4, first_step=3)


def test_member_that_loads_quickly_waits_only_before_its_first_vote_of_a_run():
    assert not trains(ahead=(1, 2), restart_s=0.0)
    assert trains(ahead=(1, 2, 3), restart_s=0.0)
    assert trains(ahead=(1, 2), restart_s=0.0, kept=Kept(votes={Slot(0, TRAINING): Votes()}))
    assert trains(5, ahead=(1, 2), restart_s=0.0)
    assert trains(3, first_step=3, restart_s=0.0)


def test_wait_has_a_deadline_from_the_quorum_on_until_the_last_member_is_there():
    plan = Plan(0, 9, {TRAINING: 8, CLOSING: 8}, 8, 5.0, first_wait_s=900.0)
    rounds = Rounds(party(0, 4, 1), plan, plan.first, Kept(), None)
    rounds.start()
    rounds.take(StateReady(plan.first, STATE, plan.first), 0.0)
    deadlines = []
    for now, peer in ((10.0, 1), (20.0, 2), (30.0, 2), (40.0, 3)):
        rounds.connected(peer)
        rounds.take(RoundReceived(peer, RoundMessage(plan.first, Vouch(STATE, 1))), now)
        rounds.proceed(now)
        deadlines.append(rounds.loading.deadline)
    assert deadlines == [None, 920.0, 920.0, None]


def test_no_wait_after_the_last_step_or_where_every_member_is_needed():
    assert trains(9)
    assert trains(f=0)
