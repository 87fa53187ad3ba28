"""The batcher delivers each vector once, and holds none back forever."""

from dataclasses import replace

import pytest

from p2pnode.config.recipe import build_recipe
from p2pnode.protocols.committee import Committee
from p2pnode.protocols.header import FLOAT32, Header, Slot
from p2pnode.protocols.steps.echo_batching import EchoBatcher

FIRST = Slot(0)
COMMITTEE = Committee(7, 1)
"""A slot needs six vectors, five of them from peers."""


def make_batcher(recipe="trimmed", committee=COMMITTEE, **changes):
    plan = build_recipe(recipe, committee)
    exchanges = tuple(replace(exchange, **changes) for exchange in plan.exchanges)
    return EchoBatcher(replace(plan, exchanges=exchanges).step_plan(9), committee)


def header(origin, slot=FIRST, digest=None):
    return Header(b"n" * 32, origin, slot, FLOAT32, 10, digest or bytes([origin, slot.step, slot.sub_round]) * 8)


def expecting(origins, slot=FIRST, **options):
    batcher, headers = make_batcher(**options), [header(origin, slot) for origin in origins]
    for one in headers:
        batcher.expect(one)
    return batcher, [one.digest for one in headers]


def test_vectors_are_delivered_in_one_batch_and_later_ones_at_once():
    batcher, digests = expecting(range(1, 7))
    assert batcher.vector_received(digests[0]) == ([], [Slot(0)])
    for digest in digests[1:4]:
        assert batcher.vector_received(digest) == ([], [])
    assert batcher.vector_received(digests[4]) == (digests[:5], [])
    assert batcher.vector_received(digests[5]) == (digests[5:], [])


def test_certified_vector_is_delivered_at_once_and_counts_towards_the_batch():
    batcher, digests = expecting(range(1, 7))
    batcher.vector_received(digests[0])
    batcher.prioritize(digests[1])
    assert batcher.vector_received(digests[1]) == (digests[1:2], [])
    assert [batcher.vector_received(digest)[0] for digest in digests[2:5]] == [[], [], [digests[0], *digests[2:5]]]
    batcher.prioritize(digests[1])
    batcher.forget(Slot(1))
    batcher.expect(header(1, digest=digests[1]))
    assert batcher.vector_received(digests[1])[0] == []


def test_flush_delivers_held_vectors_and_later_ones_are_held_again():
    batcher, digests = expecting(range(1, 7))
    batcher.vector_received(digests[0])
    assert batcher.flush(Slot(0)) == digests[:1]
    assert batcher.flush(Slot(0)) == []
    assert batcher.vector_received(digests[1]) == ([], [Slot(0)])
    assert [batcher.vector_received(digest)[0] for digest in digests[2:5]] == [[], [], digests[1:5]]


def test_each_slot_has_its_own_batch():
    batcher, first = expecting(range(1, 7))
    second = [header(origin, Slot(1)) for origin in range(1, 7)]
    for one in second:
        batcher.expect(one)
    assert batcher.vector_received(first[0])[1] == [Slot(0)]
    assert batcher.vector_received(second[0].digest)[1] == [Slot(1)]
    assert batcher.flush(Slot(1)) == [second[0].digest]
    assert batcher.flush(Slot(0)) == first[:1]


def test_equal_vectors_of_several_members_count_separately():
    """After a few sub-rounds all honest members may propose the same vector."""
    batcher, same = make_batcher(), b"s" * 32
    for origin in range(1, 6):
        batcher.expect(header(origin, digest=same))
    assert batcher.vector_received(same) == ([same], [])
    batcher.expect(header(6, digest=same))  # the bytes are here
    assert batcher.vector_received(same) == ([same], [])


def test_vector_proposed_in_two_slots_counts_in_both():
    batcher, same = make_batcher(committee=Committee(3, 0)), b"s" * 32
    batcher.expect(header(1, Slot(0), same))
    batcher.expect(header(1, Slot(1), same))
    assert batcher.vector_received(same) == ([], [Slot(0), Slot(1)])
    assert batcher.flush(Slot(0)) == batcher.flush(Slot(1)) == [same]


def test_unexpected_vector_is_delivered_at_once():
    assert make_batcher().vector_received(b"d" * 32) == ([b"d" * 32], [])


@pytest.mark.parametrize("broadcast", ["plain", "reliable"])
def test_broadcasts_without_signed_echoes_hold_nothing_back(broadcast):
    batcher, digests = expecting(range(1, 7), broadcast=broadcast)
    assert [batcher.vector_received(digest) for digest in digests] == [([digest], []) for digest in digests]


def test_batch_is_smaller_if_the_recipe_allows_stragglers():
    batcher, digests = expecting(range(1, 7), stragglers_allowed=3)
    assert [batcher.vector_received(digest)[0] for digest in digests[:3]] == [[], [], digests[:3]]


def test_finished_slots_leave_no_state():
    batcher, digests = expecting(range(1, 7), Slot(3))
    for digest in digests[:2]:
        batcher.vector_received(digest)
    batcher.forget(Slot(3))
    assert set(batcher.known) == {Slot(3)}
    batcher.forget(Slot(3, 0, 1))
    assert set(batcher.known) == set()
    assert batcher.vector_received(digests[2]) == (digests[2:3], [])
