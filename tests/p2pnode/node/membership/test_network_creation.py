"""New networks have complete homes and private keys, and overwrite nothing."""

import json
import os
import stat
from pathlib import Path

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from p2pnode.config.genesis import Genesis
from p2pnode.config.identity.keys import NodeKey, certified_key
from p2pnode.config.site.home import Home
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.errors import ConfigError
from p2pnode.node.membership.network_creation import (
    MemberSpec,
    build_genesis,
    create_home,
    create_network,
    genesis_from_cards,
)
from p2pnode.storage.signer import DurableSigner
from tests.machines import require_linux
from tests.raising import raises

VALUES = {"f": 1, "training": {"steps": 3, "local_batch": 5, "momentum": 0.9, "lr": 0.1}}


def places(n=5, **more):
    return [MemberSpec(f"n{i}", f"127.0.0.1:{7000 + i}", more) for i in range(n)]


def test_network_has_one_genesis_and_a_home_for_each_member(tmp_path):
    genesis = create_network(tmp_path / "a" / "net", places(data_dir="données", threads=2, evaluate_every=None), VALUES)
    folder = tmp_path / "a" / "net"
    assert {path.name for path in folder.iterdir()} == {"genesis.json", "n0", "n1", "n2", "n3", "n4"}
    assert Genesis.load(folder / "genesis.json") == genesis
    for member in genesis.members:
        home = Home(folder / member.name)
        assert Genesis.load(home.genesis) == genesis
        identity = NodeKey.load(home.key)
        assert identity.public_key.hex() == member.public_key
        DurableSigner(identity, home.journal, b"n" * 32).close()  # the record of a key is made with the key
        assert home.certificate.read_text() == member.certificate
        assert json.loads(home.member_card.read_text()) == member.model_dump(), "for a later change of its address"
        config = NodeConfig.load(home.config)
        assert (config.name, config.listen) == (member.name, member.address)
        assert (config.data_dir, config.threads) == ("données", 2)
        assert config.evaluate_every == NodeConfig(name="a", listen="h:1").evaluate_every  # None leaves the default


def test_only_the_owner_can_read_homes_and_keys(tmp_path):
    create_network(tmp_path, places(), VALUES)
    assert stat.S_IMODE((tmp_path / "n0").stat().st_mode) == 0o700
    assert stat.S_IMODE((tmp_path / "n0" / "key.pem").stat().st_mode) == 0o600


def test_key_journal_and_home_are_flushed_to_disk(tmp_path, monkeypatch):
    require_linux()
    synced = []

    def fsync(fd, real=os.fsync):
        synced.append(Path(f"/proc/self/fd/{fd}").resolve())
        real(fd)

    monkeypatch.setattr(os, "fsync", fsync)
    create_network(tmp_path / "net", places(1), {**VALUES, "f": 0})
    home = tmp_path / "net" / "n0"
    assert synced == [home / "key.pem.new", home, home / "signed.journal.new", home, home.parent]


def test_each_member_gets_a_new_key():
    one, identities = build_genesis(places(), VALUES)
    other, _ = build_genesis(places(), VALUES)
    assert len({member.public_key for member in (*one.members, *other.members)}) == 10
    assert [certified_key(m.certificate, m.name) for m in one.members] == [
        identity.public_key for identity in identities
    ]
    assert one.network != other.network


def test_deal_is_random_and_only_where_nodes_exchange_in_circles():
    recipe = {"name": "circles", "circle": 8}
    one, other = (build_genesis(places(10), {**VALUES, "recipe": recipe})[0].deal for _ in range(2))
    assert len({one, other, None}) == 3
    assert build_genesis(places(9), {**VALUES, "recipe": recipe})[0].deal is None


def tree(folder):
    return {path: path.read_bytes() if path.is_file() else None for path in sorted(folder.rglob("*"))}


def test_existing_files_are_kept_and_no_partial_network_is_written(tmp_path):
    create_network(tmp_path, places(), VALUES)
    before = tree(tmp_path)
    with raises("home.exists", match=f"{tmp_path / 'genesis.json'}: "):
        create_network(tmp_path, places(), VALUES)
    (tmp_path / "genesis.json").rename(tmp_path / "moved")
    with raises("home.exists", match=f"{tmp_path / 'n3'}: "):
        create_network(tmp_path, [MemberSpec(f"n{i}", f"h:{i}", {}) for i in (7, 8, 9, 10, 3)], VALUES)
    (tmp_path / "moved").rename(tmp_path / "genesis.json")
    assert tree(tmp_path) == before


@pytest.mark.long
@pytest.mark.parametrize(
    ("who", "values", "wanted"),
    [
        (places(), {**VALUES, "f": 2}, "n=5 tolerates f=1; f=2 needs n ≥ 9"),
        (places(), {**VALUES, "f": 5}, "f = 5: at least one of the 5 members must be honest"),
        (places(0), VALUES, "settings: members = '[]'"),
        (places(1025), VALUES, "settings: members = "),
        (places(), {**VALUES, "recipe": {"name": "x"}}, "recipe = 'x'"),
        (places(), {**VALUES, "members": []}, None),
        ([*places(4), *places(1)], VALUES, "2 members share the name n0"),
        (places(5, thread=1), VALUES, "settings of n0: thread: there is no such setting"),
        (places(5, threads="1"), VALUES, "settings of n0: threads = '1': it must be a whole number"),
        (places(5, data_dir="\udc80"), VALUES, "settings of n0: data_dir = '\\udc80': 'utf-8' codec can't encode"),
        (places(5, shutdown_grace_s=float("nan")), VALUES, "settings of n0: shutdown_grace_s = 'nan'"),
    ],
)
def test_wrong_value_is_rejected_before_any_write(tmp_path, who, values, wanted):
    folder = tmp_path / "net"
    if wanted is None:
        assert len(create_network(folder, who, values).members) == 5
        return
    with pytest.raises(ConfigError) as caught:
        create_network(folder, who, values)
    assert wanted in str(caught.value)
    assert not folder.exists()


def test_unwritable_folder_is_rejected(tmp_path):
    (tmp_path / "file").write_text("")
    for folder in (tmp_path / "file" / "net", tmp_path / "file", Path("/proc/net-of-mine")):
        with raises("home.not-writable"):
            create_network(folder, places(), VALUES)


@pytest.mark.long
@settings(max_examples=20)
@given(
    st.text(max_size=8) | st.text('"\\\x7f\x00\n\r\t\u2028\U0001f40d', max_size=8),
    st.floats(min_value=0, max_value=86400),
)
@example('"\\\x7f\x00\n\r\t\u2028\U0001f40d', 0.1)
def test_node_toml_preserves_any_text_and_number(tmp_path_factory, text, number):
    folder = tmp_path_factory.mktemp("net")
    create_network(folder, places(1, data_dir=text, shutdown_grace_s=number), {**VALUES, "f": 0})
    config = NodeConfig.load(folder / "n0" / "node.toml")
    assert (config.data_dir, config.shutdown_grace_s) == (text, number)


def cards(folder, names="edcba"):
    for i, name in enumerate(names):
        create_home(Home(folder / name), name, f"127.0.0.1:{7000 + i}", {}, f"0.0.0.0:{7000 + i}")
    return [Home(folder / name).member_card for name in names]


def test_genesis_does_not_depend_on_the_order_of_the_cards(tmp_path):
    files = cards(tmp_path)
    genesis = genesis_from_cards(files, VALUES)
    assert [member.name for member in genesis.members] == ["a", "b", "c", "d", "e"]
    assert genesis_from_cards(files[::-1], VALUES) == genesis
    for member in genesis.members:
        home = Home(tmp_path / member.name)
        assert NodeKey.load(home.key).public_key.hex() == member.public_key
        assert home.certificate.read_text() == member.certificate
        assert NodeConfig.load(home.config).listen == member.address.replace("127.0.0.1", "0.0.0.0")
        assert "PRIVATE" not in home.member_card.read_text()
        DurableSigner(NodeKey.load(home.key), home.journal, b"n" * 32).close()


def test_invalid_set_of_cards_is_rejected(tmp_path):
    files = cards(tmp_path)
    with raises("settings.invalid", match=r"2 members .*name a"):
        genesis_from_cards([*files, files[-1]], VALUES)
    with raises("recipe.f-too-large", match="n ≥ 4f"):
        genesis_from_cards(files[:4], VALUES)
    files[0].write_text("{}")
    with raises("settings.invalid", match=r"e/card.json: name.*(missing|required)"):
        genesis_from_cards(files, VALUES)
    with raises("file.unreadable", match=r"No such file.*p2pnode keygen"):
        genesis_from_cards([tmp_path / "nobody.json"], VALUES)


@pytest.mark.parametrize(("name", "address"), [("A b", "h:1"), ("a", "nowhere"), ("a", "h:99999")])
def test_invalid_member_gets_no_home(tmp_path, name, address):
    with raises("settings.invalid", match="name = " if name == "A b" else "address = "):
        create_home(Home(tmp_path / "home"), name, address, {}, "0.0.0.0:1")
    assert not (tmp_path / "home").exists()


def test_existing_home_is_not_overwritten(tmp_path):
    cards(tmp_path, "a")
    before = tree(tmp_path)
    with raises("key.exists"):
        cards(tmp_path, "a")
    assert tree(tmp_path) == before
