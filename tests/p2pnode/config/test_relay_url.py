"""Relays on cards: they change no hash, stay out of sight, and can be changed."""

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pnode.config.changes import ChangeDocument, describe, next_genesis, without_known_tokens
from p2pnode.config.genesis import Genesis, Member
from p2pnode.config.relay_url import PATH_MAX, RelayUrl
from p2pnode.network.routes import sole_relays
from tests.loopback import found_network
from tests.raising import raises

pytestmark = pytest.mark.long


TOKEN = "secret-secret-secret-123"
ONE, TWO = f"ws://one.test:7443/{TOKEN}", f"wss://two.test:443/{TOKEN}"


@pytest.fixture
def genesis(tmp_path):
    return found_network(tmp_path, 4, 1, recipe={"name": "consensus"})[0]


def with_routes(genesis, *routes):
    members = [
        member.model_dump() | {"address": address, "relays": relays}
        for member, (address, *relays) in zip(genesis.members, routes, strict=True)
    ]
    return Genesis.checked(genesis.model_dump() | {"members": members}, "test")


def test_only_the_text_of_a_url_shows_its_token():
    url = RelayUrl.parse(f"wss://two.test/{TOKEN}")
    assert (str(url), url.text) == ("wss://two.test:443", f"wss://two.test:443/{TOKEN}")
    assert TOKEN not in repr(url)
    for wrong in (f"https://two.test/{TOKEN}", f"ws://two.test:99999/{TOKEN}", "ws://two.test/short", f"{ONE}\n"):
        with pytest.raises(ValueError, match=r"^(?!.*secret)"):
            RelayUrl.parse(wrong)


@given(st.lists(st.sampled_from(["/p2pnode", "/v1.2", "/~A_b-c", "/...", "/" + "t" * 24]), max_size=5).map("".join))
def test_path_before_the_token_is_kept(path):
    url = RelayUrl.parse(f"wss://two.test{path}/{TOKEN}")
    assert (url.address, url.token, str(url)) == ("two.test:443", TOKEN, f"wss://two.test:443{path}")
    assert RelayUrl.parse(url.text) == url


@pytest.mark.parametrize("path", ["/", "/a//b", "/..", "/a/./b", "/a%20b", "/a?b", "/a#b", "/é", "/" + "a" * PATH_MAX])
def test_path_that_a_proxy_would_rewrite_is_refused(path):
    with pytest.raises(ValueError, match="HOST/PATH/TOKEN"):
        RelayUrl.parse(f"wss://two.test{path}/{TOKEN}")


def test_relays_change_no_hash_and_no_file_without_them(genesis, tmp_path):
    relayed = with_routes(genesis, *[(None, ONE)] * 4)
    assert relayed.network == genesis.network
    assert "relays" not in genesis.text
    assert genesis.members[0].card_text == genesis.members[0].model_dump_json(indent=2) + "\n"
    (card := tmp_path / "card").write_text(relayed.members[0].card_text)
    assert (Member.load(card), json.loads(card.read_text())["version"]) == (relayed.members[0], 2)
    with raises("settings.invalid", match=r"address .*relays"):
        with_routes(genesis, *[(None,)] * 4)


def test_one_change_gives_all_members_other_relays(genesis):
    before, after = (with_routes(genesis, *[(None, url)] * 4) for url in (ONE, TWO))
    change = ChangeDocument(network=genesis.network.hex(), replace=after.members)
    assert next_genesis(before, ChangeDocument.decode(change.encoded, "test"), 2).members == after.members
    assert describe(before, change)[0] == "node0 is at relay wss://two.test:443"


def test_what_outsiders_get_has_no_token_that_the_members_had(genesis):
    before, after = with_routes(genesis, *[(None, ONE)] * 4), with_routes(genesis, *[("a:1", ONE)], *[(None, ONE)] * 3)
    change = without_known_tokens(before, ChangeDocument(network=genesis.network.hex(), replace=after.members[:1]))
    assert TOKEN not in change.encoded.decode() + before.public.text
    assert next_genesis(before, ChangeDocument.decode(change.encoded, "test"), 2).members == after.members
    assert Genesis.checked(json.loads(before.public.text), "test").network == before.network


@pytest.mark.parametrize(
    ("routes", "sole"),
    [
        ([(None, ONE)] * 4, True),
        ([(None, ONE, TWO)] * 4, False),
        ([("a:1",), *[(None, ONE)] * 3], True),
        ([("a:1",), ("b:1",), *[(None, ONE)] * 2], False),
        ([("one.test:7443",), ("b:1",), *[(None, ONE)] * 2], True),
    ],
)
def test_relay_that_the_network_depends_on_is_named(genesis, routes, sole):
    assert sole_relays(with_routes(genesis, *routes)) == [RelayUrl.parse(ONE)] * sole
