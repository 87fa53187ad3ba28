"""The account leaves out what the recipe explains, and says what it cannot see."""

import pytest

from p2pnode.config.site.node_config import NodeConfig
from p2pnode.monitoring.members.account import AccountTerms
from tests.loopback import found_network
from tests.member_updates import account, book_of, named, scaled


def terms_of(folder, nodes, **recipe):
    genesis, _ = found_network(folder, nodes, 1, recipe=recipe)
    return AccountTerms.of(genesis, NodeConfig.model_construct(name="node0"))


def test_under_masks_the_account_says_that_nobody_can_be_named(tmp_path):
    why = terms_of(tmp_path, 5, name="consensus", secure_aggregation=True).not_compared
    found = account(book_of(scaled(30)), not_compared=why)
    assert (named(found), found["notes"]) == (
        {},
        ["The masks hide each member's update, so nobody can be named for a faulty one."],
    )


@pytest.mark.parametrize(("recipe", "least"), [("trimmed", 5), ("consensus", 4)])
def test_smallest_network_for_its_f_cannot_spare_a_member(tmp_path, recipe, least):
    assert [terms_of(tmp_path / str(n), n, name=recipe).can_spare_one for n in (least, least + 1)] == [False, True]


def test_only_an_extreme_length_stands_out_where_sites_scale_their_updates_by_their_sizes():
    small, extreme = (account(book_of(scaled(factor)), weighs_by_length=True) for factor in (0.1, 0.001))
    assert (named(small), named(extreme)) == ({}, {"node4": ["short"]})
    assert "a wrong learning rate may not show" in small["notes"][0]


@pytest.mark.parametrize(("length", "is_private", "notes"), [(20, False, 1), (200, True, 1), (200, False, 0)])
def test_account_says_if_it_cannot_see_directions(length, is_private, notes):
    assert str(account(book_of(length=length), is_private=is_private)["notes"]).count("labels may not show") == notes


def test_node_whose_model_differs_from_its_peers_does_not_name_itself():
    def offset(step, updates):
        updates[1:] += 0.3 * updates[1, ::-1] * (-1) ** step

    book = book_of(offset)
    assert named(account(book)) == {"node0": ["responds differently"]}
    assert not named(account(book, measured_from="node0"))
    assert "responds differently" in named(account(book_of(scaled(-1)), measured_from="node4"))["node4"]


@pytest.mark.parametrize(("factor", "expected"), [(0.1, {"node2": ["lowered"]}), (0.8, {})])
def test_lowered_weight_is_always_noted_and_stands_out_if_little_is_left(factor, expected):
    found = account(book_of(), [{"member": "node2", "factor": factor, "rounds": 3, "mean": 0.5, "cause": "winning"}])
    assert named(found) == expected
    assert found["notes"][0].startswith("node2 kept 50% of its weight in 3 rounds")
