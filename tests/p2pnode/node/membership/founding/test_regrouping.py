"""What a member checks of a proposer that changes the members."""

from dataclasses import replace

import pytest

from p2pnode.config.genesis import Genesis
from p2pnode.node.membership.founding.regrouping import Regrouping, with_known_cards
from p2pnode.node.membership.founding.terms import Terms
from tests.p2pnode.node.membership.founding.test_roll import CARDS, card, founder, terms_of
from tests.raising import raises

PRESENT = (*CARDS.values(), card("x"), card("y"))
RELAY = f"ws://127.0.0.1:1/{'a' * 32}"


def as_b_sees(terms):
    return with_known_cards(PRESENT, terms, terms.draft, needed=("b", "a")).members


def test_new_key_of_a_member_must_be_named_in_the_terms():
    terms = terms_of((*PRESENT[:4], card("y", "z")))
    with raises("proposal.undeclared-key-change", match="for y "):
        as_b_sees(terms)
    named = replace(terms, renewed=("y",))
    assert as_b_sees(named) == terms.draft.members
    assert named.digest != terms.digest


@pytest.mark.parametrize(
    ("members", "renewed", "code", "named"),
    [
        (PRESENT[:2], (), "proposal.too-few-stay", "2 of the 5"),
        (PRESENT, ("c", "x", "y"), "proposal.too-few-stay", "2 of the 5"),
        (PRESENT, ("b",), "proposal.drops-needed-member", "key of b"),
    ],
)
def test_proposer_can_lead_no_minority_away_and_cannot_take_this_sites_place(members, renewed, code, named):
    with raises(code, match=named):
        as_b_sees(replace(terms_of(members), renewed=renewed))


def test_member_that_has_stored_the_genesis_can_repeat_its_approval():
    one = founder()
    one.ask("accept", "b"), one.ask("accept", "c")
    again = Terms(Genesis.checked(one.ask("offer", "b").genesis, "the offer"))
    assert again.digest == one.roll.terms.digest
    assert with_known_cards(one.roll.final.members, again, again.draft, needed=("b", "a")) == one.roll.final


def test_only_relays_that_the_terms_name_redirect_a_member():
    terms = terms_of((*PRESENT[:4], PRESENT[4].model_copy(update={"address": "elsewhere:1"})))
    assert as_b_sees(terms) == PRESENT
    assert {member.relays for member in as_b_sees(replace(terms, relays=(RELAY,)))} == {(RELAY,)}


def test_proposer_cannot_leave_a_member_with_a_genesis_that_does_not_load():
    moved = PRESENT[1].model_copy(update={"address": "elsewhere:1"})
    hiding = terms_of((PRESENT[0], moved, *PRESENT[2:], card("z", address="b:1")))
    with raises("settings.invalid", match="address b:1"):
        as_b_sees(hiding)
    plain = Terms(terms_of(PRESENT).draft.model_copy(update={"vectors": "plain"}), relays=(RELAY,))
    with raises("relay.plain-vectors"):
        as_b_sees(plain)


@pytest.mark.parametrize(
    ("asked", "code", "named"),
    [
        ({"remove": ("q",)}, "member.unknown", "--remove q"),
        ({"remove": ("a",)}, "proposal.removes-own-site", "--remove a"),
        ({"add": ("a",)}, "proposal.removes-own-site", "--add a"),
        ({"add": ("b",), "remove": ("b",)}, "option.removed-and-added", "--add"),
    ],
)
def test_impossible_proposal_is_refused(asked, code, named):
    with raises(code, match=named):
        Regrouping(**asked).members(PRESENT, "a", ())
