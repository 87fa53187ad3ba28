"""The account leaves out what the recipe explains, and says what it cannot see."""

import pytest

from p2pnode.config.site.node_config import NodeConfig
from p2pnode.monitoring.members.account import AccountTerms, completed
from p2pnode.monitoring.members.words import findings_of, table_of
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
        ["The masks hide each member's update and its pull, so nobody can be named for a faulty one."],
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


@pytest.mark.parametrize(
    ("factor", "rounds", "mean", "words"),
    [
        (0.1, 3, 0.5, "lowered its weight"),
        (0.8, 3, 0.5, ""),
        (0.8, 25, 0.5, "lowered its"),
        (1, 20, 0, "left it out"),
    ],
)
def test_low_standing_is_always_noted_and_stands_out_if_it_is_deep_or_has_lasted(factor, rounds, mean, words):
    found = account(book_of(), [{"member": "node2", "factor": factor, "rounds": rounds, "mean": mean, "cause": "work"}])
    assert named(found) == ({"node2": ["lowered"]} if words else {})
    assert words in str(found["members"][2]["observation"])
    assert found["notes"][0].startswith("node2 ")
    assert "%" not in found["notes"][0]


def test_proven_member_stands_out_also_under_masks_and_nothing_says_that_this_proves_no_attack():
    found = completed(account(book_of(steps=0), not_compared="masks"), ["node1"], [])
    assert [row[-1] for row in table_of(found)["rows"]] == ["–", "proven", "–", "–", "–"]
    assert not findings_of(found, None, finished=True)
