import pytest

from p2pnode.config.changes import ChangeDocument, next_genesis, without_known_tokens
from p2pnode.config.genesis import Genesis, Member
from p2pnode.node.membership import relay_move
from p2pnode.node.membership.founding.regrouping import placeholder
from tests.loopback import found_network

OLD, OTHER, NEW = (f"ws://127.0.0.1:{port}/{letter * 32}" for port, letter in enumerate("abc", 1))


def relayed(folder, *relays):
    genesis, (home, *_) = found_network(folder, 4)
    members = tuple(member.model_copy(update={"relays": relays}) for member in genesis.members)
    (genesis := genesis.model_copy(update={"members": members})).save(home.genesis)
    home.member_card.write_text(members[0].card_text, encoding="utf-8")
    return genesis, home


def test_only_the_named_relay_moves_and_the_network_stays(call, tmp_path):
    genesis, home = relayed(tmp_path, OLD, OTHER)
    for options in ((NEW,), (NEW, "--from=ws://127.0.0.1:9"), ("ws://127.0.0.1:3", f"--from={OLD}")):
        assert call("members", "relay", home.path, *options)[0] == 2
    assert Genesis.load(home.genesis) == genesis
    move = ("members", "relay", home.path, NEW, "--from=ws://127.0.0.1:1")
    assert "moved" in call(*move)[1]
    assert "already" in call(*move)[1]
    moved = Genesis.load(home.genesis)
    assert moved.network == genesis.network
    assert {card.relays for card in (*moved.members, Member.load(home.member_card))} == {(NEW, OTHER)}


def test_repeated_command_finishes_an_interrupted_move(call, tmp_path, monkeypatch):
    _, home = relayed(tmp_path, OLD)
    write = relay_move.write

    def write_once(*arguments):
        monkeypatch.setattr(relay_move, "write", lambda *_: pytest.fail("crash"))
        write(*arguments)

    monkeypatch.setattr(relay_move, "write", write_once)
    with pytest.raises(pytest.fail.Exception):
        call("members", "relay", home.path, NEW)
    monkeypatch.setattr(relay_move, "write", write)
    assert call("members", "relay", home.path, NEW)[0] == 0
    assert Genesis.load(home.genesis).members[0].relays == Member.load(home.member_card).relays == (NEW,)


def test_change_that_was_proposed_before_the_move_admits_its_site_at_the_new_relay(call, tmp_path):
    genesis, home = relayed(tmp_path, OLD)
    change = ChangeDocument(network=genesis.network.hex(), add=(placeholder("new", [OLD]),))
    change = without_known_tokens(genesis, change)
    call("members", "relay", home.path, NEW)
    assert next_genesis(Genesis.load(home.genesis), change, 1).members[-1].relays == (NEW,)


def test_members_that_move_before_and_after_a_change_share_a_relay_with_its_site(call, tmp_path):
    genesis, home = relayed(tmp_path, OTHER, OLD)
    change = ChangeDocument(network=genesis.network.hex(), add=(placeholder("new", [OLD]),))
    change = without_known_tokens(genesis, change)
    assert next_genesis(genesis, change, 1).members[-1].relays == (OLD,)
    call("members", "relay", home.path, NEW, f"--from={OLD}")
    assert NEW in next_genesis(Genesis.load(home.genesis), change, 1).members[-1].relays
