"""A node hurries and gives up only on the word of more than f peers that have reached the last step."""

import pytest

from p2pnode.network.codec import Done
from p2pnode.node.events import Disconnected, GiveUp, PeersGone, ResultReady, TimerExpired, TransferMessage
from p2pnode.node.finished_peers import GONE_MIN_S, WAITS_MAX
from p2pnode.protocols.effects import Proposal
from p2pnode.protocols.header import Slot
from p2pnode.protocols.steps.effects import Connected, Received, SkipToEnd
from tests.p2pnode.node.test_core import GRACE_S, Node, of, timers

LAST = 7


@pytest.fixture
def node():
    started = Node(steps=LAST + 1)
    started.start()
    return started


def done(*peers, step=LAST):
    proposals = [Received(peer, Proposal(of(peer, Slot(step)))) for peer in peers]
    return [*proposals, *(TransferMessage(peer, Done()) for peer in peers)]


def leave(node, *peers):
    """Returns the timer for their absence."""
    (timer,) = timers(node.handle(*map(Disconnected, peers)), PeersGone)
    return timer


def expire(node, timer):
    node.now += timer.seconds
    return node.handle(TimerExpired(timer.timer))


def test_node_skips_to_the_last_step_after_half_the_grace_time(node):
    (timer,) = timers(node.handle(*done(1, 2)), SkipToEnd)
    assert (timer.seconds, node.protocol.position) == (GRACE_S / 2, Slot(0))
    expire(node, timer)
    assert node.protocol.position == Slot(LAST)


@pytest.mark.parametrize("events", [done(1), done(1, 2, 3, step=1), done(1) + done(2, step=1)])
def test_liar_and_peers_that_stop_early_make_no_node_skip_or_give_up(node, events):
    actions = node.handle(*events) + node.handle(*map(Disconnected, node.peers))
    assert timers(actions, SkipToEnd | PeersGone) == []


def test_node_gives_up_once_the_finished_peers_have_been_gone_for_long(node):
    node.handle(*done(1, 2))
    timer = leave(node, 1, 2)
    assert timer.seconds == GONE_MIN_S
    assert GiveUp((1, 2)) in expire(node, timer)


@pytest.mark.parametrize("event", [Connected(1), TimerExpired(SkipToEnd()), ResultReady()])
def test_node_does_not_give_up_if_a_peer_returns_or_it_makes_progress(node, event):
    node.handle(*done(1, 2))
    timer = leave(node, 1, 2)
    node.handle(event)
    assert not any(isinstance(action, GiveUp) for action in expire(node, timer))


def test_finished_peer_that_stays_delays_the_end_for_a_bounded_time(node):
    node.handle(*done(1, 2, 3))
    timer = leave(node, 1, 2)
    for _ in range(WAITS_MAX - 1):
        (timer,) = timers(expire(node, timer), PeersGone)
    assert GiveUp((1, 2)) in expire(node, timer)
