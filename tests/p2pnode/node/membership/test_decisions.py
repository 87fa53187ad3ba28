"""A home follows decisions that its members proved, and no others."""

import asyncio

import pytest

from p2pnode.config.genesis import Genesis
from p2pnode.config.identity.keys import NodeKey, no_passphrase
from p2pnode.config.site.home import Home
from p2pnode.errors import JournalCorrupt, JournalMissing, WireError
from p2pnode.network.codec import Done, encode
from p2pnode.node.membership import joining
from p2pnode.node.membership.decisions import (
    decision_of,
    enter,
    latest_genesis,
    load_decision,
    load_memory,
    save_memory,
    successor,
)
from p2pnode.node.membership.network_creation import MemberSpec, create_network
from p2pnode.protocols.change import STOP_KEY, Change, Decision
from p2pnode.protocols.header import Slot
from p2pnode.protocols.reconfiguration import Memory
from p2pnode.protocols.votes import commit, prepare
from tests.p2pnode.config.test_changes import change
from tests.raising import raises

TRAINING = {"task": "digits", "steps": 300, "local_batch": 16, "momentum": 0.9, "lr": 0.1}


@pytest.fixture(scope="module")
def founded(tmp_path_factory):
    folder = tmp_path_factory.mktemp("network")
    specs = [MemberSpec(f"n{index}", f"10.0.0.1:{7000 + index}", {}) for index in range(4)]
    return create_network(folder, specs, {"f": 1, "recipe": {"name": "jungle-rb"}, "training": TRAINING}), folder


def decision(founded, signers=(0, 1, 2), step=40, **values):
    """These members decide a change."""
    genesis, folder = founded
    wanted = Change(change(genesis, **values).encoded, step)
    statement = commit(genesis.network, 0, wanted.digest).statement
    keys = {member: NodeKey.load(folder / f"n{member}" / "key.pem") for member in signers}
    return Decision(0, wanted, tuple((member, key.sign(statement)) for member, key in keys.items()))


def test_home_enters_the_next_network_and_can_prove_it_to_others(founded):
    genesis, folder = founded
    home, decided = Home(folder / "n3"), decision(founded, steps=500)
    assert load_decision(home, genesis.network) is None
    following = enter(home, genesis, decided)
    assert (following.training.steps, following.first_step) == (500, 40)
    assert Genesis.load(home.genesis) == following
    told = load_decision(home, genesis.network)
    assert told is not None
    assert successor(genesis, decision_of(told)) == following


def test_home_enters_the_next_network_though_it_cannot_remove_old_approvals(founded):
    """They may belong to another user."""
    genesis, folder = founded
    home = Home(folder / "n0")
    home.approved.write_text("no folder")
    following = enter(home, genesis, decision(founded, steps=500))
    assert Genesis.load(home.genesis) == following
    genesis.save(home.genesis)
    home.approved.unlink()


def test_home_with_an_older_genesis_returns_to_its_last_network(founded):
    genesis, folder = founded
    home = Home(folder / "n2")
    following = enter(home, genesis, decision(founded, steps=500))
    genesis.save(home.genesis)
    assert latest_genesis(home, genesis) == following == Genesis.load(home.genesis)
    (home.changes / genesis.network.hex()).write_bytes(b"damaged")
    assert latest_genesis(home, genesis) == genesis, "until a peer tells it more"


def test_member_that_left_and_comes_back_joins_the_last_network(founded, monkeypatch):
    """Its key is in the genesis from which it starts, too."""
    genesis, folder = founded
    home = Home(folder / "n1")
    genesis.save(home.genesis)
    decided = decision(founded, lr=0.5)

    async def fetch(address, tls, network):
        return encode(decided) if network == genesis.network else None

    monkeypatch.setattr(joining, "fetch_decision", fetch)
    assert asyncio.run(joining.join(home, no_passphrase, pytest.fail)) == successor(genesis, decided)


@pytest.mark.parametrize(
    ("values", "code"),
    [
        ({"signers": (0, 1)}, "change.not-decided"),
        ({"f": 2}, "recipe.f-too-large"),
    ],
    ids=["too few signatures", "no theorem"],
)
def test_unproven_or_impossible_change_is_refused(founded, values, code):
    genesis, folder = founded
    home = Home(folder / "n0")
    with raises(code):
        enter(home, genesis, decision(founded, **values))
    assert Genesis.load(home.genesis) == genesis


def test_only_a_decision_is_taken_for_one():
    with pytest.raises(WireError, match="a Done in place of a decision"):
        decision_of(encode(Done()))


def test_votes_are_remembered_for_their_network(founded, tmp_path):
    home, network, signer = Home(tmp_path), b"n" * 32, Signer()
    assert load_memory(home, network, signer) == Memory()
    memory = Memory(ballot=3, decision=decision(founded, lr=0.5))
    save_memory(home, network, memory)
    assert load_memory(home, network, signer) == memory
    assert load_memory(home, b"o" * 32, signer) == Memory()


def test_node_that_voted_and_lost_its_memory_stops(tmp_path):
    home, network, voted = Home(tmp_path), b"n" * 32, Signer(STOP_KEY)
    with raises("journal.missing", JournalMissing):
        load_memory(home, network, voted)
    save_memory(home, network, Memory(ballot=3))
    assert load_memory(home, network, voted) == Memory(ballot=3)
    home.votes.write_bytes(home.votes.read_bytes()[:-1])
    with pytest.raises(JournalCorrupt, match="Remedy"):
        load_memory(home, network, voted)


def test_only_votes_that_change_the_memory_need_it(tmp_path):
    home, network = Home(tmp_path), b"n" * 32
    harmless = [prepare(network, 0, b"").slot_key, f"{commit(network, 1, b'').slot_key} of {Slot(3).slot_key}"]
    assert load_memory(home, network, Signer(*harmless)) == Memory()
    for vote in (prepare(network, 1, b""), prepare(network, 100, b""), commit(network, 0, b"")):
        with raises("journal.missing", JournalMissing):
            load_memory(home, network, Signer(*harmless, vote.slot_key))


class Signer:
    """Has signed statements with these slot keys."""

    def __init__(self, *slot_keys):
        self.slot_keys = slot_keys
