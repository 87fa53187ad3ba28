"""The account leaves out what the recipe explains, and says what it cannot see."""

import numpy as np
import pytest

from p2pnode.config.site.node_config import NodeConfig
from p2pnode.monitoring.members.account import AccountTerms, completed
from p2pnode.monitoring.members.book import MemberBook
from p2pnode.monitoring.members.words import describe_effect, findings_of, table_of
from tests.loopback import found_network
from tests.member_updates import account, book_of, harm, named, scaled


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


def test_account_of_consensus_counts_in_rounds(tmp_path):
    unit = terms_of(tmp_path, 5, name="consensus").unit
    late = account(book_of(scaled(30, since=40), steps=80), unit=unit)
    assert "since about round" in late["members"][-1]["observation"]


def test_cut_that_would_read_as_zero_is_not_mentioned():
    assert describe_effect(0.998, None) == []
    assert describe_effect(0.9, None) == ["the rule has cut its updates by 10%"]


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

    assert not named(account(book_of(offset)))


@pytest.mark.parametrize("seed", range(5))
@pytest.mark.parametrize(("sign", "expected"), [(1, set()), (-1, {"e"})])
def test_small_differences_between_the_models_of_trimmed_do_not_make_a_sound_member_oppose(seed, sign, expected):
    random, book = np.random.default_rng(seed), MemberBook("abcde", 2000)
    for _ in range(20):
        changing = random.random(2000) < 0.1
        updates = changing * (random.normal(size=2000) + random.normal(size=(5, 2000))) * [[1], [1], [1], [1], [sign]]
        offsets = np.outer([0, 1, 1, 1, -1], random.normal(0, 0.03, 2000))
        book.record_updates(range(5), updates + offsets, blur=0.25)
    assert named(account(book, blur=0.25)).keys() == expected


@pytest.mark.parametrize(("recipe", "is_named"), [("trimmed", False), ("consensus", True)])
def test_own_direction_and_a_low_weight_count_only_with_a_common_model(tmp_path, recipe, is_named):
    terms, book = terms_of(tmp_path, 5, name=recipe), book_of(scaled(-1, members=0))
    for _ in range(20):
        book.record_weights({0: 1.0, 1: 0.1, 2: 1.0, 3: 1.0, 4: 1.0})
    assert [*named(account(book, blur=terms.blur, me=terms.me))] == ["node0", "node1"] * is_named
    assert "node0" in named(account(book, blur=terms.blur, me="node2"))


def test_lowered_weight_names_nobody_by_itself():
    lowered = [{"member": "node4", "factor": 0.1, "rounds": 25, "mean": 0.1, "cause": "work"}]
    assert "node4" not in str(account(book_of(), lowered)["notes"])
    assert not named(account(book_of(), lowered))
    assert named(account(book_of(scaled(30)), lowered)) == {"node4": ["long", "lowered"]}


@pytest.mark.parametrize(
    ("seen", "opening", "ending"),
    [
        (None, "There are too few scores", "with yours"),
        (harm("none"), "The model's scores have not fallen", "with yours"),
        (harm("new"), "The model's latest score is much worse", "with yours"),
        (harm(), "The model has suffered", "and run `p2pnode next propose HOME --kept best --remove node4`"),
        (harm(best_step=0), "The model has suffered", "and run `p2pnode next propose HOME --remove node4`"),
    ],
)
def test_finding_says_first_whether_the_model_has_suffered_and_offers_a_removal_only_if_that_lasts(
    seen, opening, ending
):
    (finding,) = findings_of(account(book_of(scaled(1e9)), harm=seen), None, finished=False).values()
    assert finding.text.startswith(opening)
    assert "node4 stands out: its updates are at least 10000 times as long" in finding.text
    assert finding.remedy.endswith(ending)


def test_proven_member_stands_out_also_under_masks_and_nothing_says_that_this_proves_no_attack():
    found = completed(account(book_of(steps=0), not_compared="masks"), ["node1"], [])
    assert [row[-1] for row in table_of(found)["rows"]] == ["–", "proven", "–", "–", "–"]
    assert not findings_of(found, None, finished=True)
