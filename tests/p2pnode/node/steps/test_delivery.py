"""A node puts off asking a holder while its link is busy, but never for good."""

from types import SimpleNamespace

import pytest

from p2pnode.config.recipe import build_recipe
from p2pnode.node.events import RequestVector, SendTransfer, TimerExpired
from p2pnode.node.steps.delivery import _DEFERRALS_MAX, Delivery
from p2pnode.protocols.committee import Committee
from p2pnode.protocols.header import Slot
from p2pnode.protocols.steps.effects import Connected
from p2pnode.storage.partial_transfers import PartialTransfers
from p2pnode.storage.vector_store import VectorStore
from tests.ideal import signed


def deferrals(outstanding, linked=(1, 2, 3, 4)):
    """Returns how often node 0 puts off asking for the vector of member 4, while these origins' vectors are missing."""
    committee, vectors = Committee(5, 1), VectorStore(3)
    plan = build_recipe("trimmed", committee, "reliable", rounds=2).step_plan(9)
    progress = SimpleNamespace(plan=plan, position=Slot(0), party=SimpleNamespace(committee=committee))
    delivery = Delivery(progress, vectors, PartialTransfers(), lambda slot: 1.0)
    vectors.set_window(Slot(0), Slot(0), Slot(1))
    for peer in linked:
        delivery.take(Connected(peer))
    for origin, slot in {**outstanding, 4: Slot(0)}.items():
        vectors.expect(header := signed(origin, bytes([origin]) * 32, slot).header)
    timer = TimerExpired(RequestVector(header, (3,)))
    return next(count for count in range(1000) if isinstance(delivery.take(timer)[0], SendTransfer))


@pytest.mark.parametrize("slot", [Slot(0), Slot(1)])
def test_vectors_of_two_other_peers_put_a_request_off_for_a_bounded_time(slot):
    assert deferrals({1: slot, 2: slot}) == _DEFERRALS_MAX


def test_one_peer_or_a_lost_link_puts_nothing_off():
    assert deferrals({1: Slot(0)}) == deferrals({1: Slot(0), 2: Slot(0)}, linked=(1, 3, 4)) == 0


def test_vectors_that_may_only_be_offered_put_nothing_off():
    assert deferrals(dict.fromkeys((1, 2, 3), Slot(0, 0, 1))) == 0
