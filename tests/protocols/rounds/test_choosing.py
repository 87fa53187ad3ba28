"""The ballots of a round need no timer for leaders that are down, and keep their locks over a crash."""

from collections import deque

import pytest

from p2pnode.protocols.ballots import BallotTimer, Votes
from p2pnode.protocols.effects import ReportFault
from p2pnode.protocols.faults import Fault
from p2pnode.protocols.header import Slot
from p2pnode.protocols.rounds.choosing import BALLOT_S, RoundBallots
from p2pnode.protocols.rounds.effects import After, Keep, SendRound
from p2pnode.protocols.rounds.messages import Listing, Missing, UnionOffer, listing, round_name
from p2pnode.protocols.rounds.plan import TRAINING
from p2pnode.protocols.votes import Wish
from tests.ideal import NETWORK, A, certificate, digest, party, sign, signed

N, F, UP = 7, 2, (0, 1, 2, 3, 4)


def ballots(context, step, votes=None):
    slot = Slot(step, TRAINING)
    one = RoundBallots(
        context, slot, votes or Votes(), {up: certificate(signed(up, digest(up), slot), UP) for up in UP}
    )
    one.base = A
    return one


def run(step, able=UP):
    """Deliver all messages, and let no timer expire. Returns the members, and what the first one stored."""
    members, stored = [ballots(party(me, N, F), step) for me in UP], []
    effects = deque((me, effect) for me in UP for effect in members[me].proceed(able))
    effects += [(me, effect) for me in UP for effect in members[me].sign_list()]
    while effects:
        sender, effect = effects.popleft()
        if isinstance(effect, Keep) and sender == 0:
            stored.append(effect.record)
        for me in set(UP) - {sender} if isinstance(effect, SendRound) else ():
            effects += [
                (me, one) for one in members[me].handle(sender, effect.message.body) + members[me].proceed(able)
            ]
    return members, stored


def test_two_leaders_in_a_row_that_are_down_cost_no_timer():
    assert sorted(run(step)[0][0].decision.ballot for step in range(N)) == [0] * 5 + [1, 2]
    assert sum(run(step, able=range(N))[0][0].done for step in range(N)) == 5


@pytest.mark.parametrize("lost", [False, True])
def test_member_whose_disk_lost_its_lock_signs_nothing_more_in_the_round(lost):
    members, stored = run(0)
    locked = next(votes for votes in stored if votes.lock and not votes.decision)
    restarted = ballots(members[0].party, 0, Votes(locked.ballot) if lost else locked)
    assert restarted.abstain_if_votes_are_lost() == lost
    assert (restarted.sign_list() == []) == lost


def list_of(sender, origins, step=0):
    return Listing(origins, sign(sender, listing(round_name(NETWORK, Slot(step, TRAINING)), origins).statement))


@pytest.mark.parametrize(
    "false",
    [list_of(1, UP[1:]), list_of(1, (0, *UP[:-1])), list_of(1, (*UP[1:], N)), list_of(2, UP), list_of(1, UP, step=1)],
    ids=["too short", "repeats a member", "names a stranger", "of another member", "of another round"],
)
def test_false_list_is_reported_and_its_sender_ignored_for_the_round(false):
    me = ballots(party(0, N, F), 0)
    assert me.handle(1, false) == [ReportFault(1, Fault.MALFORMED)]
    assert me.handle(1, list_of(1, UP)) == me.handle(2, list_of(2, UP)) == []
    assert list(me.lists) == [2]


def step_of(first_leader):
    return (first_leader - NETWORK[0]) % N


def sent(effects):
    return [one.message.body for one in effects if isinstance(one, SendRound)]


@pytest.mark.parametrize(("able", "wish"), [((0,), 1), ((4,), 5), ((), N - 1)])
def test_member_wishes_for_the_next_able_leader_within_the_first_n_ballots(able, wish):
    assert sent(ballots(party(0, N, F), step_of(6)).proceed(able)) == [Wish(wish)]


def test_member_passes_over_the_leader_of_a_ballot_as_soon_as_it_enters():
    me = ballots(party(0, N, F), step_of(5))
    for peer in UP[1:]:
        me.handle(peer, Wish(1))
    assert sent(me.proceed(range(6)))[-1] == Wish(2)


@pytest.mark.parametrize("listed_before", [F, F + 1])
def test_leader_that_takes_over_waits_for_locks_if_enough_members_have_listed(listed_before):
    step = step_of(6)
    me = ballots(party(0, N, F), step)
    me.timeout_s = 5 * BALLOT_S
    for peer in UP[1 : 1 + listed_before]:
        me.handle(peer, list_of(peer, UP, step))
    for peer in UP[1:]:
        me.handle(peer, Wish(1))
    me.proceed(range(N))
    me.sign_list()
    for peer in UP[1:]:
        me.handle(peer, list_of(peer, UP, step))
    effects, wait = me.proceed(range(N)), BallotTimer(1, ends=False)
    waits = [one.seconds for one in effects if isinstance(one, After) and one.timer.what == wait]
    assert waits == [BALLOT_S / 4] * (listed_before > F)
    if waits:
        assert sent(effects) == []
        me.expired(wait)
        effects = me.proceed(range(N))
    assert isinstance(sent(effects)[0], UnionOffer)


@pytest.mark.parametrize(("ballot", "timeouts"), [(2 * N, 1), (3 * N, N - F + 1)])
def test_timeout_grows_late_but_surely_while_a_peer_may_wait_for_an_update(ballot, timeouts):
    me = ballots(party(0, N, F), 0)
    me.sign_list()
    for peer in (1, 2, 3, 5):  # The list of member 4 is missing.
        me.handle(peer, list_of(peer, UP, 0))
    me.proceed(range(N))
    for peer in UP[1:]:
        me.handle(peer, Wish(ballot))
    timers = {one.timer.what: one.seconds for one in me.proceed(range(N)) if isinstance(one, After)}
    assert timers[BallotTimer(ballot, ends=True)] == timeouts * BALLOT_S


def test_member_asks_once_for_the_certificates_that_a_list_names():
    me, longer = ballots(party(0, N, F), 0), list_of(1, (*UP, 6))
    [request] = me.handle(1, longer)
    assert (request.message.body, request.to) == (Missing((6,)), (1,))
    assert me.handle(1, longer) == []


def test_peer_gets_each_certificate_once_on_a_link():
    me = ballots(party(0, N, F), 0)
    for _ in range(2):
        assert [one.message.body.origin for one in me.handle(1, Missing((2, 3, 6)))] == [2, 3]
        assert [one.message.body.origin for one in me.handle(1, Missing((2, 3, 4)))] == [4]
        me.retransmit(1)
