"""Which vectors a node sends over a new link, and in which order."""

import numpy as np
import pytest

from p2pnode.arrays.vectors import digest_of
from p2pnode.network.codec import HELD_MAX, Have, Want
from p2pnode.node.events import VectorSend
from p2pnode.node.steps.transfers import SKIPPED_MAX, VectorTransfers
from p2pnode.protocols.header import FLOAT32, Header, Slot
from p2pnode.storage.partial_transfers import PartialTransfers
from p2pnode.storage.vector_store import VectorStore
from tests.p2pnode.storage.test_partial_transfers import Beginning

ME, ONE, OTHER = 0, 1, 2
LENGTH = 4
NBYTES = 4 * LENGTH


def numbers(value):
    return np.full(LENGTH, value, np.float32)


def digest(value):
    return digest_of(numbers(value))


def header(step, value, origin=ME):
    return Header(b"n" * 32, origin, Slot(step), FLOAT32, LENGTH, digest(value))


def shown(parcels):
    """(to, step, value, offset) of each."""
    return [(send.to, send.slot.step, int(send.vector[0]), send.offset) for send in parcels]


class Stage:
    """The transfers of a node whose own vectors of steps 1 to 3 are 1 to 3."""

    def __init__(self):
        self.vectors, self.unfinished = VectorStore(LENGTH), PartialTransfers()
        self.vectors.set_window(Slot(0), Slot(0), Slot(5))
        for step in (1, 2, 3):
            self.vectors.put(Slot(step), digest(step), numbers(step))
        self.transfers = VectorTransfers(self.vectors, self.unfinished)

    def link_up(self, *peers, holding=None):
        for peer in peers:
            self.transfers.connected(peer)
            self.transfers.hello_sent(peer)
            self.transfers.peer_has(peer, holding or Have())

    def send_step(self, step, to=ONE):
        return shown(self.transfers.stream(header(step, step), to))


@pytest.fixture
def stage():
    return Stage()


def test_new_vector_is_sent_to_all_connected_peers_at_once(stage):
    stage.link_up(ONE, OTHER)
    assert stage.transfers.stream(header(3, 3), None) == [
        VectorSend(peer, Slot(3), digest(3), stage.vectors.get(digest(3)), 0) for peer in (ONE, OTHER)
    ]
    assert stage.send_step(2) == [(ONE, 2, 2, 0)]
    assert stage.transfers.stream(header(4, 4), None) == [], "the vector is pruned"


def test_retained_vectors_follow_hello(stage):
    """A newer vector sent first would block the older ones that the peer needs."""
    stage.link_up(OTHER)
    stage.transfers.connected(ONE)
    stage.transfers.peer_has(ONE, Have())
    assert shown(stage.transfers.stream(header(3, 3), None)) == [(OTHER, 3, 3, 0)]
    stage.transfers.hello_sent(ONE)
    assert [*stage.send_step(1), *stage.send_step(2), *stage.send_step(3)] == [
        (ONE, step, step, 0) for step in (1, 2, 3)
    ]


def test_vectors_wait_in_order_for_the_peers_have_message(stage):
    stage.transfers.connected(ONE)
    stage.transfers.hello_sent(ONE)
    assert [stage.send_step(1), stage.send_step(2), shown(stage.transfers.stream(header(3, 3), None))] == [[], [], []]
    assert shown(stage.transfers.peer_has(ONE, Have())) == [(ONE, step, step, 0) for step in (1, 2, 3)]
    assert stage.transfers.peer_has(ONE, Have()) == [], "a repeated Have sends nothing twice"
    assert stage.send_step(1) == [(ONE, 1, 1, 0)]


def test_only_missing_vectors_and_missing_parts_are_sent(stage):
    for early in (True, False):
        stage.transfers.connected(ONE)
        stage.transfers.hello_sent(ONE)
        holding = Have(((Slot(1), digest(1)),), ((digest(2), 5), (digest(3), 10**9)))
        sent = stage.transfers.peer_has(ONE, holding) if early else []
        sent += [send for step in (1, 2, 3) for send in stage.transfers.stream(header(step, step), ONE)]
        sent += [] if early else stage.transfers.peer_has(ONE, holding)
        assert shown(sent) == [(ONE, 2, 2, 5), (ONE, 3, 3, NBYTES)], "who has more than all gets no more than the end"
        assert stage.send_step(2) == [(ONE, 2, 2, 0)], "the beginning is there once"


def test_equal_vector_of_a_later_slot_is_sent_again(stage):
    stage.link_up(ONE, holding=Have(((Slot(2), digest(1)),)))
    assert shown(stage.transfers.stream(header(2, 1), ONE)) == []
    assert shown(stage.transfers.stream(header(3, 1), ONE)) == [(ONE, 3, 1, 0)]


def test_new_link_starts_without_the_state_of_the_old_one(stage):
    stage.link_up(ONE, holding=Have(((Slot(1), digest(1)),), ((digest(2), 5),)))
    stage.transfers.peer_wants(ONE, Want(Slot(3), digest(3)))
    stage.transfers.connected(ONE)
    assert stage.send_step(1) == []
    assert shown(stage.transfers.peer_wants(ONE, Want(Slot(3), digest(3)))) == [(ONE, 3, 3, 0)]
    stage.transfers.hello_sent(ONE)
    assert stage.send_step(1) == stage.send_step(2) == []
    assert shown(stage.transfers.peer_has(ONE, Have())) == [(ONE, 1, 1, 0), (ONE, 2, 2, 0)]


def test_retained_vectors_are_sent_once_if_a_link_is_lost_before_hello(stage):
    """The first link's Hello is sent over the second link. The retained vectors must wait for the second Hello."""
    stage.transfers.connected(ONE)
    stage.transfers.connected(ONE)
    stage.transfers.peer_has(ONE, Have())
    stage.transfers.hello_sent(ONE)
    assert stage.send_step(1) == []
    stage.transfers.hello_sent(ONE)
    assert stage.send_step(1) == [(ONE, 1, 1, 0)]


def test_each_slot_allows_one_full_and_one_partial_request_per_vector(stage):
    stage.transfers.connected(OTHER)
    for _ in range(2):
        for _ in range(3):
            assert stage.transfers.peer_wants(OTHER, Want(Slot(9), digest(7))) == []
        assert shown(stage.transfers.peer_wants(OTHER, Want(Slot(9), digest(1), 5))) == [(OTHER, 9, 1, 5)]
        assert stage.transfers.peer_wants(OTHER, Want(Slot(9), digest(1), 6)) == []
        assert shown(stage.transfers.peer_wants(OTHER, Want(Slot(9), digest(1)))) == [(OTHER, 9, 1, 0)]
        assert stage.transfers.peer_wants(OTHER, Want(Slot(9), digest(1))) == []
        assert shown(stage.transfers.peer_wants(OTHER, Want(Slot(9), digest(2), 10**9))) == [(OTHER, 9, 2, NBYTES)]
        stage.transfers.prune()


def test_peer_that_never_sends_have_costs_bounded_memory(stage):
    stage.transfers.connected(ONE)
    stage.transfers.hello_sent(ONE)
    for step in range(4, 200):
        stage.vectors.put(Slot(step), digest(step), numbers(step))
        assert stage.send_step(step) == []
        stage.vectors.set_window(Slot(step), Slot(step - 3), Slot(step + 1))
        stage.transfers.prune()
    assert len(stage.transfers._links[ONE].queue) <= 4


def test_have_lists_complete_and_partial_vectors_of_the_peer(stage):
    for step, value, origin in ((1, 11, ONE), (2, 12, ONE), (2, 22, OTHER), (2, 23, OTHER)):
        stage.vectors.expect(header(step, value, origin))
    stage.vectors.take(digest(11), numbers(11))
    stage.vectors.take(digest(22), numbers(22))
    for peer, value in ((ONE, 12), (OTHER, 23)):
        stage.unfinished.keep(peer, digest(value), Beginning(10 + value))
    assert stage.transfers.connected(ONE) == Have(((Slot(1), digest(11)),), ((digest(12), 22),))
    assert stage.transfers.connected(OTHER) == Have(((Slot(2), digest(22)),), ((digest(23), 33),))
    assert stage.transfers.request(digest(23), ONE) == Want(Slot(2), digest(23), 33), "any holder can send the rest"
    assert stage.transfers.request(digest(23), ONE, offset=0) == Want(Slot(2), digest(23))
    assert stage.transfers.request(digest(22), ONE) is None
    stage.vectors.set_window(Slot(4), Slot(4), Slot(5))
    stage.transfers.prune()
    assert stage.transfers.connected(ONE) == Have()
    assert len(stage.unfinished) == 0


def test_have_keeps_the_latest_vectors_beyond_its_limit(stage):
    stage.vectors.set_window(Slot(0), Slot(0), Slot(10_000))
    for step in range(HELD_MAX + 3):
        stage.vectors.expect(header(step, 1000 + step, ONE))
        stage.vectors.take(digest(1000 + step), numbers(1000 + step))
    have = stage.transfers.connected(ONE)
    assert [slot.step for slot, _ in have.whole] == list(range(3, HELD_MAX + 3))


def test_nothing_is_skipped_without_a_request(stage):
    stage.link_up(ONE)
    assert not stage.transfers.should_skip(ONE, digest(9))
    assert stage.transfers.retry_skipped() == []


def test_vector_before_a_requested_one_is_skipped_and_requested_later(stage):
    """Only on the link of the requested peer, and only until the vector arrives."""
    stage.link_up(ONE, OTHER)
    stage.vectors.expect(header(1, 11, origin=OTHER))
    assert stage.transfers.request(digest(11), ONE) == Want(Slot(1), digest(11), 0)
    assert stage.transfers.should_skip(ONE, digest(19))
    assert not stage.transfers.should_skip(OTHER, digest(19))
    assert stage.transfers.retry_skipped() == []
    stage.vectors.take(digest(11), numbers(11))
    assert not stage.transfers.should_skip(ONE, digest(20))
    stage.vectors.expect(header(4, 19, origin=ONE))
    assert stage.transfers.retry_skipped() == [(ONE, Want(Slot(4), digest(19), 0))]
    assert stage.transfers.retry_skipped() == []


def test_requests_end_with_their_link(stage):
    stage.link_up(ONE)
    stage.vectors.expect(header(1, 11, origin=OTHER))
    stage.transfers.request(digest(11), ONE)
    stage.link_up(ONE)
    assert not stage.transfers.should_skip(ONE, digest(19))


def test_memory_for_skipped_vectors_is_bounded(stage):
    stage.link_up(ONE)
    stage.vectors.expect(header(1, 11, origin=OTHER))
    stage.transfers.request(digest(11), ONE)
    for value in range(3 * SKIPPED_MAX):
        stage.transfers.should_skip(ONE, b"%32d" % value)
    assert len(stage.transfers._skipped[ONE]) == SKIPPED_MAX
