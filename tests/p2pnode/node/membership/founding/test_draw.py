"""Nine sites and their founder draw the circles; the founder may cheat."""

import asyncio

import pytest

from p2pnode.cli.found import founding
from p2pnode.config.identity.keys import NodeKey
from p2pnode.config.site.home import Home
from p2pnode.node.membership.founding.draw import deal_of
from p2pnode.node.membership.founding.guest import Guest, Refused
from p2pnode.node.membership.founding.homes import Applicant
from p2pnode.node.membership.founding.messages import MEMBERS_SECRET, Request
from p2pnode.node.membership.founding.roll import Memory, Roll
from p2pnode.node.membership.founding.terms import Terms
from p2pnode.node.membership.network_creation import genesis_of
from tests.p2pnode.node.membership.founding.test_roll import TERMS
from tests.raising import raises

KEYS = {name: NodeKey.of_seed(name.encode() * 32) for name in "abcdefghij"}
FOUNDER = KEYS["a"].public_key


def card(name, key):
    return {
        "name": name,
        "public_key": key.public_key.hex(),
        "certificate": key.certificate(name),
        "address": f"{name}:1",
    }


VALUES = {"f": 0, "recipe": {"name": "circles", "circle": 8}, "training": TERMS.draft.training.model_dump()}
CIRCLES = Terms(genesis_of(VALUES, [card(*one) for one in KEYS.items()]))


def roll_of(memory=None):
    memory = (memory or Memory()).proposing(CIRCLES, CIRCLES.draft.members[1:])
    return Roll(CIRCLES, FOUNDER, memory, lambda _: None, lambda *_: None)


def acceptance(name, kind="accept"):
    return Request.signed(kind, KEYS[name], FOUNDER, MEMBERS_SECRET, CIRCLES.digest)


def drawn(folder, roll, forge=lambda reply: reply):
    """The networks that the sites accept."""

    def accept(name):
        async def ask(kind, *_, **of_draw):
            reply = roll.answer(acceptance(name, kind).model_copy(update=of_draw), 0)
            if reply.refusal is not None:
                raise Refused(reply.refusal)
            return reply if reply.genesis is None else forge(reply)

        guest, home = Guest(KEYS[name], MEMBERS_SECRET, FOUNDER, "127.0.0.1:1", ()), Home(folder / name)
        guest._ask = ask
        home.founding.mkdir(parents=True, exist_ok=True)
        return guest.accept(CIRCLES, None, lambda _: None, Applicant(home, name, pytest.fail))

    async def all_sites():
        return await asyncio.gather(*map(accept, list(KEYS)[1:]))

    return {genesis.network for genesis in asyncio.run(all_sites())}


@pytest.mark.long
def test_sites_draw_one_deal_and_get_it_again_after_a_restart(tmp_path):
    roll = roll_of()
    assert drawn(tmp_path, roll) == {roll.final.network}
    assert roll.final.deal != CIRCLES.draft.deal
    assert drawn(tmp_path, roll_of(roll.memory)) == {roll.final.network}


@pytest.mark.long
def test_sites_report_a_founder_that_draws_again(tmp_path):
    drawn(tmp_path, roll_of())
    with raises("invitation.circles-redrawn"):
        drawn(tmp_path, roll_of())


def test_site_that_has_stored_the_genesis_but_not_confirmed_it_does_not_draw_again(tmp_path):
    drawn(tmp_path, roll := roll_of())
    applicant = Applicant(Home(tmp_path / "b"), "b", pytest.fail)
    applicant.offer.path.mkdir()
    roll.final.save(applicant.home.genesis)
    applicant.conclude(None, CIRCLES.digest, roll.final)
    guest = Guest(KEYS["b"], MEMBERS_SECRET, FOUNDER, "127.0.0.1:1", ())
    guest._ask = lambda *_, **__: pytest.fail("it draws again")
    assert founding.accept(applicant, guest, Terms(roll.final), None) == roll.final


def another_deal(reply):
    return reply.model_copy(update={"genesis": reply.genesis | {"deal": "1" * 64}})


def another_own_share(reply):
    shares = ("1" * 64, *reply.shares[1:])
    return reply.model_copy(update={"genesis": reply.genesis | {"deal": deal_of(shares)}, "shares": shares})


def another_own_key(reply):
    members = [card("a", NodeKey.generate()), *reply.genesis["members"][1:]]
    return reply.model_copy(update={"genesis": reply.genesis | {"members": members}})


@pytest.mark.long
@pytest.mark.parametrize("forge", [another_deal, another_own_share, another_own_key])
def test_founder_can_change_nothing_once_it_knows_the_shares(tmp_path, forge):
    with raises("genesis.circles-not-drawn"):
        drawn(tmp_path, roll_of(), forge)


def test_network_with_circles_refuses_a_site_that_pledges_no_share():
    assert roll_of().answer(acceptance("b"), 0).refusal == "version"
