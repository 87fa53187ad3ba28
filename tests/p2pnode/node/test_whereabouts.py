"""Byzantine members alone move no node from its run of a set."""

import pytest

from p2pnode.config.leave_one_out import later_runs
from p2pnode.node.whereabouts import STUCK_MARGIN_S, Whereabouts
from p2pnode.testbed.simulation.rounds.consortium import Terms, first_genesis

STAY_S = 900.0
STUCK_S = STAY_S + STUCK_MARGIN_S + 1


@pytest.fixture(scope="module")
def runs():
    """The main run of seven members with f = 2, and its set."""
    main = first_genesis(Terms(7, 2, 0, False, 2)).model_copy(update={"leave_one_out": True})
    return [main, *later_runs(main)]


def at(runs, place, *, has_returned=False):
    return Whereabouts(runs[place], runs[:place], STAY_S, has_returned=has_returned)


def test_node_follows_only_as_far_as_more_than_f_peers_have_gone(runs):
    node = at(runs, 2)
    for peer, place in [(1, 7), (1, 7), (2, 7), (3, 1), (4, 0)]:
        node.note(peer, runs[place].network, 0.0)
        assert node.later_run(is_changed=False) is None
    node.note(3, runs[4].network, 0.0)
    assert node.later_run(is_changed=False) == runs[4]
    node.note(4, runs[7].network, 0.0)
    assert node.later_run(is_changed=True) == runs[7]
    node.linked(3, 0.0)
    node.note(4, runs[1].network, 0.0)
    assert node.later_run(is_changed=False) is None


def test_node_that_knows_a_change_of_its_main_run_follows_nobody_into_the_void_set(runs):
    node = at(runs, 0)
    for peer in (1, 2, 3):
        node.note(peer, runs[1].network, 0.0)
    assert (node.later_run(is_changed=False), node.later_run(is_changed=True)) == (runs[1], None)


def test_node_returns_only_to_more_than_f_peers_that_stay_longer_than_finished_ones(runs):
    node, places = at(runs, 3), {1: 0, 2: 1, 3: 2}
    for now in (0.0, STAY_S):
        for peer, place in places.items():
            node.note(peer, runs[place].network, now)
    found = []
    for peer, place in places.items():
        found.append(node.earlier_run(0))
        node.note(peer, runs[place].network, STUCK_S)
    assert (found, node.earlier_run(0), node.earlier_run(1)) == ([None] * 3, runs[2], None)
    node.note(1, runs[1].network, STUCK_S)  # it has moved, so its wait begins anew
    assert node.earlier_run(0) is None


def test_peer_in_the_network_after_an_early_stop_counts_for_its_run(runs):
    assert not at(runs, 2).may_continue(1, b"stopped")
    main = runs[0].model_copy(update={"keep_best": True, "stop_after": 2})
    stopping = [main, *later_runs(main)]
    node = at(stopping, 2)
    assert not node.may_continue(1, stopping[4].network)
    for peer in (1, 2, 3):
        assert len(node.may_continue(peer, b"stopped")) == 6
        node.continues(peer, b"stopped", stopping[4].network)
        node.note(peer, b"stopped", 0.0)
    assert (node.later_run(is_changed=False), node.may_continue(1, b"stopped")) == (stopping[4], ())
    node.note(1, b"elsewhere", 0.0)
    assert not node.is_ahead(1)


def test_node_that_has_returned_stays_until_n_minus_f_members_are_done(runs):
    returned = at(runs, 1, has_returned=True)
    assert [returned.must_stay(range(done)) for done in (3, 4)] == [True, False]
    assert not at(runs, 1).must_stay(())


def test_node_asks_each_peer_outside_its_set_for_a_change_of_the_main_run(runs):
    names = [runs[0].network, b"unknown", runs[1].network, runs[3].network]
    assert [at(runs, 2).may_know_a_change(name) for name in names] == [True, True, False, False]
    assert not at(runs, 0).may_know_a_change(b"unknown")
    assert not Whereabouts(runs[2], runs[1:2], STAY_S, has_returned=False).may_know_a_change(b"unknown")
