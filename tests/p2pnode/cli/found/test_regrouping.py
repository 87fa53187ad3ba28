"""`next propose` with other members, at a relay on loopback."""

import json
import shutil
import signal

import pytest

from p2pnode.cli.found import founding
from p2pnode.config.genesis import Genesis
from p2pnode.storage.homes.run_changes import replace_genesis
from p2pnode.storage.homes.runs import Runs
from tests.consortium import invitations, short_names
from tests.loopback import found_network, free_ports
from tests.running_nodes import take_steps

pytestmark = pytest.mark.long


def test_one_proposal_adds_a_site_and_brings_back_one_that_lost_its_home(sites):
    _, url = sites.open_relay()
    sites.found("abc", f"--relay={url}", "--secure-aggregation", "--keep-best")
    first, keys = sites.certified_model("abc"), sites.keys("a")
    shutil.move(sites.home("c").path, sites.home("stolen").path)
    propose = ("next", "propose", "b", "--add=c,d", "--continue")
    proposer = sites.start(*propose)
    texts = invitations(proposer)
    joining = sites.join("d", texts["d"])
    joining.wait_for("waiting for")
    joining.kill()
    proposer.kill(signal.SIGINT)
    assert sites.keys("b") == keys

    proposer = sites.start(*propose, "--json")
    assert json.loads(proposer.wait_for(r"(\{.*)\n")[1])["invitations"] == {"c": texts["c"]}
    assert "goes on without this home's key" in sites.approve_next(["stolen"])[0].ends(2).err
    member, back, new = *sites.approve_next("a"), sites.join("c", texts["c"]), sites.join("d", texts["d"])
    proposer.ends()
    assert len(short_names(member, back, new, sites.start(*propose))) == 1
    assert "new key  c: whoever holds the invitation" in member.err
    assert "invited  d" in member.err
    assert "f = 0" in new.err
    assert [name for name, key in sites.keys("a").items() if key != keys.get(name)] == ["c", "d"]
    genesis = sites.genesis("d")
    assert genesis.recipe.secure_aggregation
    assert genesis.choices.keep_best
    assert sites.home("d").start.read_bytes() == sites.home("b").start.read_bytes()
    sites.certified_model("abcd")
    assert Runs(sites.home("a")).home_of(1).model.read_bytes() == first


def test_members_go_on_without_the_founder_whose_node_was_their_relay(sites):
    sites.found("abc", f"--address=127.0.0.1:{free_ports(1)[0]}")
    before = sites.files("b")
    for options, cause in {
        ("--remove=a",): "the node of a is the relay of b",
        ("--remove=a,c",): "only 1 of the 3 members would stay",
        ("--remove=a", f"--relay=ws://127.0.0.1:{free_ports(1)[0]}/{'a' * 32}"): "--relay:",
    }.items():
        assert cause in sites.start("next", "propose", "b", *options).ends(2).err
    assert sites.files("b") == before

    relay, url = sites.open_relay()
    proposer = sites.start("next", "propose", "b", "--remove=a", f"--relay={url}")
    proposer.wait_for("next approve HOME --relay URL")
    (member,) = sites.approve_next("c", f"--relay={url}")
    assert len(short_names(proposer, member)) == 1
    assert "without  a, which is not asked" in member.err
    assert {one.name: one.relays for one in sites.genesis("c").members} == {"b": (url,), "c": (url,)}

    relay.kill()  # the last member needs nobody
    sites.start("next", "propose", "b", "--remove=c").ends()
    sites.start("next", "propose", "b", "--steps=3").ends()
    assert (list(sites.keys("b")), sites.genesis("b").training.steps) == (["b"], 3)


def test_site_that_returns_with_its_key_does_not_make_an_experiment_that_the_members_have_had(sites):
    _, url = sites.open_relay()
    sites.found("ab", f"--relay={url}")
    first = sites.genesis("a")
    proposer = sites.start("next", "propose", "a", "--add=b")
    text = invitations(proposer)["b"]
    assert "have had" in sites.join("b", text).ends(2).err
    proposer.kill(signal.SIGINT)
    proposer = sites.start("next", "propose", "a", "--add=b", "--seed=7")
    assert invitations(proposer) == {"b": text}
    assert len(short_names(proposer, sites.join("b", text))) == 1
    assert sites.keys("b") == {member.name: member.public_key for member in first.members}


def test_masked_proposal_takes_a_seed_that_no_earlier_run_had(call, monkeypatch, tmp_path):
    def agree(applicant, terms, *_, **__):
        applicant.install(terms.draft, {})
        return terms.draft

    def proposed(*options):
        code, _, err = call("next", "propose", home.path, *options)
        assert code == 0, err
        return Genesis.load(home.genesis).seed

    monkeypatch.setattr(founding, "serve_terms", agree)
    first, (home, *_) = found_network(tmp_path, 4, recipe={"name": "consensus", "secure_aggregation": True})
    replace_genesis(home, first, None)
    take_steps(home, first, 1)
    assert "[masks.same-start]" in call("next", "propose", home.path, "--remove=node3")[2]
    assert proposed("--steps=8") == 1
    assert proposed("--steps=7") == 1  # no run has used it
    take_steps(home, Genesis.load(home.genesis), 1)
    assert proposed("--fresh", "--secure-aggregation", "--recipe=consensus") == 2
    assert proposed("--seed=0") == 0
    assert proposed("--no-secure-aggregation") == 0
