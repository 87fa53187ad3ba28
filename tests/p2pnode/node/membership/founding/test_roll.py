from types import SimpleNamespace

import pytest

from p2pnode.config.genesis import Genesis, Member
from p2pnode.config.identity.keys import NodeKey
from p2pnode.node.membership.founding.messages import MEMBERS_SECRET, Request
from p2pnode.node.membership.founding.roll import Memory, Roll
from p2pnode.node.membership.founding.terms import Terms, changes
from p2pnode.node.membership.network_creation import genesis_of
from tests.raising import raises

KEYS = {name: NodeKey.of_seed(name.encode() * 32) for name in "abcxyz"}
FOUNDER = KEYS["a"].public_key


def card(name, key=None, address=None):
    key = KEYS[key or name]
    return Member(
        name=name, public_key=key.public_key.hex(), certificate=key.certificate(name), address=address or f"{name}:1"
    )


CARDS = {name: card(name) for name in "abc"}
PLACEHOLDERS = (CARDS["a"], card("b", "y", "y:1"), card("c", "z", "z:1"))


def terms_of(members=PLACEHOLDERS, **training):
    training = {"steps": 5, "local_batch": 8, "momentum": 0.0, "lr": 0.1, **training}
    return Terms(genesis_of({"f": 0, "training": training}, [member.model_dump() for member in members]))


TERMS = terms_of()


def founder(terms=TERMS, memory=None, renew=(), now=0):
    memory = (memory or Memory()).inviting(terms, "bc", renew, now, 100)
    return serving(terms, memory)


def serving(terms, memory):
    saved = [memory]
    roll = Roll(terms, FOUNDER, memory, saved.append, lambda *_: None)
    secrets = {seat.name: bytes.fromhex(seat.secret) for seat in memory.seats}

    def ask(kind, site, key=None, secret=None, now=0, digest=terms.digest, own=None):
        own = own or (card(site, key) if key else CARDS[site])
        return roll.answer(Request.signed(kind, KEYS[key or site], FOUNDER, secret or secrets[site], digest, own), now)

    return SimpleNamespace(roll=roll, ask=ask, saved=saved, secrets=secrets)


def test_genesis_has_the_terms_and_all_cards_once_all_have_accepted():
    one = founder()
    assert one.ask("accept", "b").waiting == ("c",)
    assert one.ask("confirm", "b").waiting == ("b", "c")
    genesis = Genesis.checked(one.ask("accept", "c").genesis, "reply")
    TERMS.require_kept(genesis, *CARDS.values())
    assert one.ask("accept", "b").genesis == one.saved[-1].final
    assert one.ask("confirm", "b").waiting == ("c",)


@pytest.mark.parametrize("kind", ["offer", "start", "accept", "confirm"])
def test_invitation_works_for_one_key_also_after_a_restart(kind):
    first = founder()
    assert first.ask("offer", "b", key="x").refusal is None  # reading uses up nothing
    assert first.ask("accept", "b").refusal is None
    for one in (first, founder(memory=first.saved[-1], now=1000)):
        refused = one.ask(kind, "b", key="x")
        assert (refused.refusal, refused.genesis) == ("used", None)
        assert one.ask(kind, "b", now=1000).refusal is None


def test_request_needs_the_secret_and_a_proof_of_its_key_for_this_founder():
    one = founder()
    assert len(one.secrets["b"]) == 16
    assert one.ask("offer", "b", secret=b"?" * 16).refusal == "unknown"
    assert one.ask("offer", "b", secret=MEMBERS_SECRET).refusal == "unknown"
    one.ask("accept", "b")
    claimed = Request.signed("offer", KEYS["x"], FOUNDER, one.secrets["b"], None)
    claimed = claimed.model_copy(update={"key": CARDS["b"].public_key})
    elsewhere = Request.signed("offer", KEYS["b"], KEYS["x"].public_key, one.secrets["b"], None)
    assert [one.roll.answer(request, 0).refusal for request in (claimed, elsewhere)] == ["unknown"] * 2


def test_expired_and_renewed_invitations_are_replaced_and_others_stay():
    one = founder()
    assert (one.ask("accept", "b", now=100).refusal, one.roll.expired(100)) == ("expired", ["b", "c"])
    one.ask("accept", "b")
    later = founder(memory=one.saved[-1], now=100)
    assert [later.secrets[site] == one.secrets[site] for site in "bc"] == [True, False]
    renewed = founder(memory=one.saved[-1], renew=["b"])
    assert renewed.ask("offer", "b", secret=one.secrets["b"]).refusal == "unknown"
    assert renewed.ask("accept", "b", key="x").waiting == ("c",)


def test_new_terms_need_a_new_acceptance():
    one = founder()
    one.ask("accept", "b")
    other = founder(terms_of(steps=6), one.saved[-1])
    assert other.secrets == one.secrets
    assert other.ask("accept", "b", digest=TERMS.digest).refusal == "changed"
    assert other.ask("accept", "c").waiting == ("b",)
    assert other.ask("accept", "b").genesis["training"]["steps"] == 6


@pytest.mark.parametrize("wrong", [card("c", "b"), card("b", "x"), card("b", address="a:1")])
def test_unusable_card_is_refused_and_uses_up_nothing(wrong):
    one = founder()
    assert one.ask("accept", "b", own=wrong).refusal == "card"
    assert one.ask("accept", "b", key="x").refusal is None


def test_proposal_is_open_to_the_members_keys_only():
    terms = terms_of(CARDS.values())
    one = serving(terms, Memory().proposing(terms, [CARDS["b"], CARDS["c"]]))
    assert one.ask("offer", "b", key="x").refusal == "unknown"
    assert one.ask("accept", "c", own=card("c", address="elsewhere:1")).waiting == ("b",)
    assert Genesis.checked(one.ask("accept", "b").genesis, "reply") == terms.draft


def test_genesis_that_departs_from_the_terms_or_replaces_a_card_is_refused():
    with raises("genesis.not-as-agreed", match=r"training\.steps: 5 → 6"):
        TERMS.require_kept(terms_of(steps=6).draft)
    with raises("genesis.not-as-agreed", match=r"members: \+x"):
        TERMS.require_kept(terms_of([*PLACEHOLDERS, card("x")]).draft)
    with raises("genesis.not-as-agreed", match="b's card"):
        TERMS.require_kept(TERMS.draft, CARDS["b"])


def test_changes_name_added_columns():
    old, new = (terms_of(data={"columns": [{"name": name} for name in names]}).draft for names in ("pq", "qr"))
    assert changes(old, new) == ["training.data.columns: +r, −p"]


def test_site_that_accepts_its_own_invitation_gives_back_the_one_that_it_took_by_mistake():
    one = founder()
    one.ask("accept", "c", key="b")
    one.ask("offer", "b")
    assert one.ask("accept", "b", own=card("b", address="a:1")).refusal == "card"
    assert one.ask("accept", "c").refusal == "used"
    assert one.ask("accept", "b").waiting == ("c",)
    genesis = Genesis.checked(founder(memory=one.saved[-1]).ask("accept", "c", secret=one.secrets["c"]).genesis, "")
    TERMS.require_kept(genesis, *CARDS.values())
