"""What `join` does between an offer of a running network and the members' decision. The test answers for the peers."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from p2pnode.config.changes import next_genesis
from p2pnode.config.genesis import Genesis, Member
from p2pnode.config.identity.keys import NodeKey
from p2pnode.config.site.home import Home
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.network.codec import encode
from p2pnode.node.membership import joining
from p2pnode.node.membership.decisions import successor
from p2pnode.node.membership.founding.guest import Guest, Refused
from p2pnode.node.membership.founding.invitation import Invitation
from p2pnode.node.membership.founding.terms import Terms
from p2pnode.node.membership.network_creation import create_home
from p2pnode.protocols.change import Change, Decision
from p2pnode.protocols.votes import commit
from tests.commands import Keyboard
from tests.loopback import found_network
from tests.p2pnode.config.test_changes import change

pytestmark = pytest.mark.long


ADDRESS = "127.0.0.1:1"


class Waits(Exception):
    """In place of the pause before `join` asks the members again."""


class Members:
    """Three members with masks, of which the first invites the site `new`."""

    def __init__(self, folder, call):
        self.running, homes = found_network(folder, 3, recipe={"name": "consensus", "secure_aggregation": True})
        self._keys, self._call = [NodeKey.load(home.key) for home in homes], call
        self.home, self.decisions = Home(folder / "new"), {}
        create_home(self.home, "new", ADDRESS, {}, ADDRESS)
        self.adds = {"add": [Member.load(self.home.member_card).model_dump()], "steps": 500}
        self.terms = Terms(next_genesis(self.running, change(self.running, **self.adds), 0), running=self.running)

    def decide(self, genesis, step=1, **values):
        wanted = Change(change(genesis, **values).encoded, step)
        statement = commit(genesis.network, 0, wanted.digest).statement
        decision = Decision(0, wanted, tuple(enumerate(key.sign(statement) for key in self._keys)))
        self.decisions[genesis.network] = encode(decision)
        return successor(genesis, decision)

    def join(self, *options, secret=b"a"):
        invitation = Invitation("new", self._keys[0].public_key, secret * 16, 2**35, "127.0.0.1:2")
        return self._call("join", invitation.text, f"--home={self.home.path}", f"--address={ADDRESS}", *options)

    def apply(self):
        with pytest.raises(Waits):
            pytest.fail(self.join("--yes")[2])

    def files(self):
        return {file: file.read_bytes() for file in self.home.path.rglob("*") if file.is_file()}


@pytest.fixture
def members(tmp_path, call, monkeypatch):
    made = Members(tmp_path, call)

    def answering(answer):
        async def answers(*arguments):
            return answer(*arguments)

        return answers

    class Pause:
        def __le__(self, _):
            raise Waits

    monkeypatch.setattr(Guest, "offer", answering(lambda *_: made.terms))
    monkeypatch.setattr(Guest, "past", answering(lambda *_: {}))
    monkeypatch.setattr(Guest, "accept", answering(lambda *_: made.terms.draft))
    monkeypatch.setattr(Guest, "confirm", answering(lambda *_: None))
    monkeypatch.setattr(joining, "fetch_decision", answering(lambda _, __, network: made.decisions.get(network)))
    monkeypatch.setattr(joining, "ASK_EVERY_S", Pause())
    return made


def test_site_enters_the_offered_terms_at_any_step_without_a_second_question(members):
    decided = members.decide(members.running, **members.adds)
    for _ in range(2):
        assert members.join("--yes", f"--terms={members.terms.short_digest}")[0] == 0
    assert Genesis.load(members.home.genesis) == decided


def test_owner_sees_a_download_of_any_size_and_is_not_asked_without_room_for_it(members, monkeypatch):
    members.terms = replace(members.terms, start_bytes=2**40, start_digest="d" * 64)
    for free, said in ((2**41, "1,099,511,627,776 bytes of initial weights"), (2**41 - 1, "Remedy: free disk space")):
        monkeypatch.setattr("shutil.disk_usage", lambda _, free=free: SimpleNamespace(free=free))
        code, _, err = members.join()
        assert (code, said in err, "no terminal to ask" in err) == (2, True, free == 2**41), err


def test_terms_bind_also_what_the_members_decide(members):
    decided = members.decide(members.running, **members.adds | {"steps": 900})
    code, _, err = members.join("--yes", f"--terms={members.terms.short_digest}")
    assert (code, members.home.genesis.exists()) == (2, False)
    assert "training.steps: 500 → 900" in err
    assert (digest := Terms(decided).short_digest) in err
    for _ in range(2):
        assert members.join("--yes", f"--terms={digest}")[0] == 0
    assert Genesis.load(members.home.genesis) == decided


def test_owner_is_asked_again_if_the_members_decide_otherwise(members, monkeypatch):
    members.apply()
    members.decide(members.running, **members.adds, lr=0.5)
    before = members.files()
    assert "no terminal" in members.join()[2]
    monkeypatch.setattr("sys.stdin", Keyboard("n\ny\n"))
    assert (members.join()[0], members.files()) == (1, before)
    assert members.join()[0] == 0
    assert Genesis.load(members.home.genesis).training.lr == 0.5


def test_refused_join_leaves_a_pending_application_as_it_is(members, monkeypatch):
    async def refuse(*_):
        raise Refused("used")

    members.apply()
    before, other = members.files(), change(members.running, **members.adds | {"steps": 900})
    members.terms = replace(members.terms, draft=next_genesis(members.running, other, 0))
    assert (members.join(secret=b"b")[0], members.files()) == (2, before)
    monkeypatch.setattr(Guest, "accept", refuse)
    assert (members.join("--yes", secret=b"b")[0], members.files()) == (2, before)


def test_repeated_join_honours_its_options(members, tmp_path):
    members.apply()
    assert "--terms 00: this offer has" in members.join("--terms=00")[2]
    members.decide(members.running, **members.adds)
    assert "not on tables" in members.join("--table=new.csv")[2]
    assert members.join("--policy", f"--data-dir={tmp_path}", "--listen=127.0.0.1:3")[0] == 0
    config = NodeConfig.load(members.home.config)
    assert (config.require_secure_aggregation, config.data_dir, config.listen) == (True, str(tmp_path), "127.0.0.1:3")


@pytest.mark.parametrize("step", [0, 1])
def test_offer_of_an_inviter_that_has_missed_a_change_is_refused(members, step):
    members.decide(members.running, step, lr=0.5).save(members.home.genesis)
    before = members.files()
    code, _, err = members.join("--yes")
    assert (code, members.files()) == (2, before)
    assert "the inviter has missed a change" in err


def test_join_ends_if_the_decisions_pass_by_the_offered_network(members):
    members.running.save(members.home.genesis)
    claimed = next_genesis(members.running, change(members.running, lr=0.4), 0)
    members.terms = Terms(next_genesis(claimed, change(claimed, **members.adds), 0), running=claimed)
    members.decide(members.running, lr=0.5)
    code, _, err = members.join("--yes")
    assert (code, "the inviter has missed a change" in err) == (2, True)
