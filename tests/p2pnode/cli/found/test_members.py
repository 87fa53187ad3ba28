"""Owners propose and approve changes by files in the home. A wrong one is refused before anything is written."""

import json
from unittest.mock import AsyncMock

import pytest

from p2pnode.cli.found.members import find_proposal
from p2pnode.config.changes import next_genesis
from p2pnode.config.site.home import Home
from p2pnode.node.membership.network_creation import MemberSpec, create_home, create_network
from p2pnode.storage import proposals as files
from p2pnode.storage.checkpoint import Checkpoint, save_checkpoint
from p2pnode.storage.proposals import Proposal, Proposals
from tests.commands import Keyboard
from tests.p2pnode.config.test_changes import change
from tests.raising import raises

pytestmark = pytest.mark.long


TRAINING = {"task": "digits", "steps": 300, "local_batch": 16, "momentum": 0.9, "lr": 0.1}


@pytest.fixture(scope="module")
def founded(tmp_path_factory):
    """A network of five, of which one may lie, and the card of a newcomer."""
    folder = tmp_path_factory.mktemp("network")
    specs = [MemberSpec(name, f"10.0.0.1:{port}", {}) for port, name in enumerate("abcde", 7000)]
    genesis = create_network(folder, specs, {"f": 1, "training": TRAINING})
    create_home(Home(folder / "new"), "new", "10.0.0.1:8000", {}, "127.0.0.1:8000")
    return genesis, Home(folder / "a"), Home(folder / "new").member_card


@pytest.fixture
def network(founded):
    """The same, with nothing proposed."""
    yield founded
    genesis, home, _ = founded
    genesis.save(home.genesis)
    for path in [*home.approved.glob("*"), home.proposals]:
        path.unlink(missing_ok=True)


def wanted(home):
    return list(files.approved(home, pytest.fail).values())


def knows(home, *proposals, step=40):
    """The node writes its proposals: (change, members that approve it)."""
    known = tuple(Proposal(change=one, approved=names) for one, names in proposals)
    files.save_proposals(home, Proposals(step=step, proposals=known))


def test_proposal_waits_for_the_node(call, network):
    genesis, home, card = network
    code, out, err = call("members", "propose", home.path, "--add", card, "--remove", "d", "--steps", "+1000")
    [one] = wanted(home)
    assert (code, one.remove, one.steps, one.add[0].name) == (0, ("d",), 1300, "new")
    assert f"proposed  {one.digest.hex()[:32]}: new joins at 10.0.0.1:8000; d leaves; steps = 1300 (now 300)" in out
    assert "3 more must approve" in out
    assert "the node is stopped" in err
    assert one.digest.hex()[:32] in err  # a member can find another change with the same 8 digits
    found = json.loads(call("members", "show", home.path, "--json")[1])
    assert found["network"] == genesis.network.hex()
    [shown] = found["proposals"]
    assert (shown["approved"], shown["missing"], shown["waits_for_node"]) == ([], 4, True)
    with home.lock():
        assert "is stopped" not in call("members", "show", home.path)[2]


def test_wrong_proposal_is_refused_before_anything_is_written(rejected, network, tmp_path):
    _, home, card = network
    knows(home)
    for options, reason in (
        (["--remove", "d"], "needs n ≥ 4f+1"),
        (["--remove", "x"], "x: no such member. Remedy: choose one of a, b, c, d, e"),
        (["--steps", "1e3"], "--steps 1e3: not a number of steps. Remedy: write 2000, or +1000 for 1000 more"),
        (["--steps", "40"], "--steps 40: the network has taken 40"),
        (["--replace", home.path / "none.json"], "make it with `p2pnode keygen`"),
        (["--replace", card], "new: no such member"),
        (["--lr", "0.1"], "the change changes nothing"),
        ([], "the change changes nothing"),
    ):
        assert reason in rejected("members", "propose", home.path, *options)
    assert wanted(home) == []
    assert "node.toml" in rejected("members", "propose", tmp_path, "--f", 0)


def test_owner_sees_and_approves_what_others_propose(call, rejected, network):
    genesis, home, _ = network
    one, other = change(genesis, remove=["b"], f=0), change(genesis, lr=0.05)
    knows(home, (one, ("b", "c")), (other, ("b",)))
    name = one.digest.hex()
    out = call("members", "show", home.path)[1]
    assert f"proposal {name[:32]}\n  b leaves\n  f = 0 (now 1)\n  note: the network tolerates 0 Byzantine" in out
    assert "steer the model\n  approved by b, c; 2 more must approve\n" in out
    assert "  lr = 0.05 (now 0.1)\n  approved by b; 3 more must approve\n" in out
    code, out, _ = call("members", "approve", home.path, name[:32].upper())
    assert (code, "b leaves; f = 0 (now 1)\n1 more must approve" in out) == (0, True)
    assert wanted(home) == [one]
    assert "this node has not sent its approval yet" in call("members", "show", home.path)[1]
    assert "2 open proposals begin with it. Remedy: choose one of" in rejected("members", "approve", home.path, "")
    assert "xyz: no open proposal begins with it" in rejected("members", "approve", home.path, "xyz")
    files.forget(home, [genesis.network])
    knows(home)
    with home.lock():  # Its node runs, and has heard of nothing.
        said = rejected("members", "approve", home.path, name, "--patience", 0)
    assert "no proposal is open. Remedy: see in" in said
    assert "let its proposer start" in said


def test_stopped_site_approves_once_the_node_of_the_proposer_runs(call, rejected, network, monkeypatch):
    genesis, home, _ = network
    one, fetch = change(genesis, remove=["b"], f=0), AsyncMock(return_value=None)
    monkeypatch.setattr("p2pnode.node.membership.approvals.fetch_approved", fetch)
    words = "members", "approve", home.path, one.digest.hex(), "--patience", 0
    assert "let its proposer start `p2pnode run`" in rejected(*words)
    fetch.return_value = one.encoded
    assert (call(*words)[0], wanted(home)) == (0, [one])


def test_removed_member_stays_in_view(call, network, monkeypatch):
    _, home, _ = network
    knows(home)
    removed = [{"name": "x", "step": 7, "observation": None}]
    monkeypatch.setattr("p2pnode.cli.found.members.removals", lambda *_: removed)
    assert "removed  x, after step 7" in call("members", "show", home.path)[1]


def test_few_digits_approve_only_what_the_owner_has_seen(call, network, monkeypatch):
    genesis, home, _ = network
    knows(home, (one := change(genesis, remove=["b"], f=0), ("c",)))
    name = one.digest.hex()
    with monkeypatch.context() as patch:
        patch.setattr("sys.stdin", Keyboard("n\ny\n"))
        code, _, err = call("members", "approve", home.path, name[:8])
        assert (code, wanted(home)) == (1, [])
        assert err.index("b leaves") < err.index("[y/N]")
        assert (call("members", "approve", home.path, name[:8])[0], wanted(home)) == (0, [one])
        assert call("members", "approve", home.path, name[:32])[0] == 0
    code, _, err = call("members", "approve", home.path, name[:31])
    assert (code, "give all 32 digits" in err) == (2, True), "there is no terminal to ask"


def test_proposals_with_the_same_first_digits_can_be_told_apart():
    digests = ["a" * 8 + digit * 56 for digit in "01"]
    with raises("proposal.no-single-match", match=f"{digests[0][:32]}, {digests[1][:32]}"):
        find_proposal(dict.fromkeys(digests), "a" * 8)


def test_finished_run_changes_only_with_more_steps(call, rejected, network):
    genesis, home, _ = network
    home.result.write_text("{}")
    try:
        save_checkpoint(home.checkpoint, genesis.network, Checkpoint(genesis.training.steps, {}))
        assert "the run has finished" in rejected("members", "propose", home.path, "--lr", "0.3")
        assert wanted(home) == []
        assert call("members", "propose", home.path, "--lr", "0.3", "--steps", "+10")[0] == 0
        assert len(wanted(home)) == 1
        assert "next propose HOME --remove a" in rejected("members", "leave", home.path, "--f", 0)
        assert call("members", "leave", home.path, "--f", 0, "--steps", "+10")[0] == 0
        assert {(one.remove, one.steps) for one in wanted(home)} == {((), 310), (("a",), 310)}
    finally:
        home.result.unlink()


def test_member_proposes_to_leave(call, rejected, network):
    _, home, _ = network
    assert "or choose f=0" in rejected("members", "leave", home.path)
    assert call("members", "leave", home.path, "--f", 0)[0] == 0
    assert [(one.remove, one.f) for one in wanted(home)] == [(("a",), 0)]


def test_proposals_are_of_the_present_network(call, network):
    genesis, home, _ = network
    old = change(genesis, lr=0.05)
    knows(home, (old, ("b",)))
    following = next_genesis(genesis, change(genesis, steps=400), 50)
    following.save(home.genesis)
    out = call("members", "show", home.path)[1]
    assert "steps    50 to 400, f = 1" in out
    assert "proposal" not in out, "the old one applies to nothing any more"
    assert call("members", "propose", home.path, "--steps", "+1")[0] == 0
    assert [(one.network, one.steps) for one in wanted(home)] == [(following.network.hex(), 401)]


@pytest.mark.parametrize(
    ("recipe", "options", "warns"),
    [
        ("consensus", ["--remove", "d"], True),
        ("consensus", ["--remove", "d", "--f", "0"], False),
        ("consensus", [], False),
        ("jungle-rb", ["--remove", "d"], False),
    ],
)
def test_owner_learns_that_too_few_members_stay_for_a_sure_handover(call, founded, tmp_path, recipe, options, warns):
    specs = [MemberSpec(name, f"10.0.0.1:{port}", {}) for port, name in enumerate("abcd", 7000)]
    create_network(tmp_path, specs, {"f": 1, "recipe": {"name": recipe}, "training": TRAINING})
    code, _, err = call("members", "propose", tmp_path / "a", "--add", founded[2], *options)
    assert (code, "only 3 members stay" in err, "stall" in err) == (0, warns, warns)


def test_proposer_and_approver_read_what_more_steps_do_to_the_rate(call, network):
    genesis, home, _ = network
    words = "with 600 steps, the learning rate stays 0.1"
    knows(home, (more := change(genesis, steps=600), ("b",)))
    assert f"note: {words}" in call("members", "show", home.path)[1]
    assert words in call("members", "approve", home.path, more.digest.hex()[:32])[2]
    assert words in call("members", "propose", home.path, "--steps", "600")[2]
