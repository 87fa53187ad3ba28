"""Where a node goes on after a long wait in its circle, with eight of nineteen others. One may be Byzantine."""

from p2pnode.config.recipe import build_recipe
from p2pnode.protocols.committee import Committee
from p2pnode.protocols.header import Slot
from p2pnode.protocols.steps.circles import next_step_with_circle
from p2pnode.protocols.steps.progress import Progress
from tests.ideal import party

ALL, NETWORK, SLICES = Committee(20, 1), b"n" * 32, 4
RECIPE = build_recipe("circles", ALL, circle=8, slices=SLICES)


def exchanging(step):
    return RECIPE.circle_of(0, ALL, NETWORK, step)


def neighbours(step):
    return exchanging(step).receivers(0)


def goes_on_at(step, *, latest):
    return next_step_with_circle(RECIPE.step_plan(99), step, exchanging, dict.fromkeys(range(20), step) | latest)


def test_node_goes_on_in_the_latest_circle_in_which_an_honest_member_speaks():
    one, other, *_ = neighbours(8)
    assert goes_on_at(2, latest={one: 9, other: 10}) == 8
    assert goes_on_at(2, latest={one: 9}) == 2, "one may be Byzantine"
    [outsider, *_] = set(range(1, 20)) - set(neighbours(8))
    assert goes_on_at(2, latest={one: 9, outsider: 9}) == 2, "of another circle"


def test_members_of_the_same_circle_that_are_ahead_are_waited_for():
    assert goes_on_at(0, latest=dict.fromkeys(neighbours(0), 3)) == 0


def test_neighbours_that_go_on_do_not_end_the_wait_for_a_slow_member():
    progress = Progress(party(0, 20, 1), RECIPE.step_plan(99), 0, 0, 1)
    for peer in progress.peers(0):
        progress.note_entry(peer, Slot(1))
    assert not progress.is_overtaken_by(progress.peers(0))
