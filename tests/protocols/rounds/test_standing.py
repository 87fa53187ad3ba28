"""A tie is no majority, in whatever order the members announce their states, and liars cannot cause one."""

from collections import Counter
from itertools import permutations, product

import pytest

from p2pnode.protocols.committee import Committee
from p2pnode.protocols.header import Slot
from p2pnode.protocols.rounds.effects import After, Kept, Notice, RoundReceived, SendState, StateReady, Tied, Wait
from p2pnode.protocols.rounds.messages import Fetch, RoundMessage, Vouch
from p2pnode.protocols.rounds.peers import Vouches
from p2pnode.protocols.rounds.plan import TRAINING, Plan
from p2pnode.protocols.rounds.sequence import Rounds
from p2pnode.protocols.rounds.standing import Standing, standing
from tests.ideal import A, B, digest, party

SLOT = Slot(1, TRAINING)


def standings(committee, me, states, order, initial=None):
    """Returns the member's standing after each announcement. A member whose state is None is absent."""
    vouches, found = Vouches(committee, initial), []
    for member in (me, *order):
        if states[member] is not None:
            vouches.note(member, SLOT, digest(states[member]))
            found.append(standing(vouches, committee, SLOT, digest(states[me])))
    return found


@pytest.mark.parametrize("n", [2, 3, 4])
def test_without_tolerance_only_the_whole_count_decides(n):
    for states, (me, *order) in product(product(range(3), repeat=n), permutations(range(n))):
        *early, last = standings(Committee(n, 0), me, states, order)
        assert set(early) <= {Standing.UNCHALLENGED, Standing.DISPUTED}
        (first, most), *rest = Counter(states).most_common()
        if rest and rest[0][1] == most:
            assert last is Standing.TIED
        else:
            assert last is (Standing.UNCHALLENGED if states[me] == first else Standing.OUTVOTED)


@pytest.mark.parametrize(("n", "f"), [(4, 1), (5, 1), (7, 2)])
def test_liars_never_challenge_an_honest_state(n, f):
    for lies, place in product(product((0, 1, 2, None), repeat=f), range(n - f)):
        honest, liars = list(range(f + 1, n)), list(range(f))
        order = [*honest[:place], *liars, *honest[place:]]
        assert set(standings(Committee(n, f), f, [*lies, *[0] * (n - f)], order)) == {Standing.UNCHALLENGED}


def test_lowest_member_breaks_a_tie_of_initial_weights_and_a_decision_any_other():
    assert standings(Committee(2, 0), 0, (0, 1), (1,), SLOT)[-1] is Standing.UNCHALLENGED
    assert standings(Committee(2, 0), 1, (0, 1), (0,), SLOT)[-1] is Standing.OUTVOTED
    vouches = Vouches(Committee(2, 0))
    vouches.note(0, SLOT, A)
    vouches.note(1, SLOT, B)
    assert vouches.vouched(SLOT) is None
    vouches.decided = SLOT, B
    assert vouches.vouched(SLOT) == B


def hears(*states):
    """Returns member 0 of four, with the state A, after the next members have announced these states."""
    rounds = Rounds(party(), Plan(0, 2, {TRAINING: 8}, 8, 5.0), SLOT, Kept(), None)
    rounds.take(StateReady(SLOT, A, SLOT), 0.0)
    for peer, state in enumerate(states, 1):
        rounds.take(RoundReceived(peer, RoundMessage(SLOT, Vouch(state, 1))), 0.0)
    return rounds


def test_tied_member_gives_its_state_to_nobody():
    rounds = hears(A, B, B)
    rounds.take(RoundReceived(2, RoundMessage(SLOT, Fetch(A))), 0.0)
    effects = rounds.proceed(0.0)
    assert Tied(SLOT, A, (2, 3), is_initial=False) in effects
    assert not any(isinstance(one, SendState) for one in effects)


def test_members_that_differ_say_so_and_do_not_wait_for_ever_for_an_absent_one():
    rounds = hears(B, digest(7))
    timers = {one.timer.what: one.timer for one in rounds.proceed(0.0) if isinstance(one, After)}
    rounds.take(timers[Wait.DISPUTE_NOTICE], 5.0)
    assert [one.event for one in rounds.proceed(5.0) if isinstance(one, Notice | Tied)] == ["states differ"]
    rounds.take(timers[Wait.DISPUTE], 600.0)
    assert Tied(SLOT, A, (1, 2), is_initial=False) in rounds.proceed(600.0)
