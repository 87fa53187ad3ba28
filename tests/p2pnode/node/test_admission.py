"""Every way into a network passes one gate. What it admits can run, and what it refuses changes nothing."""

import json
import random

import pytest
import torch

import p2pnode
from p2pnode.config.genesis import Genesis
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.errors import ConfigError, JournalMissing
from p2pnode.node.admission import admit, findings
from p2pnode.node.membership.network_creation import genesis_of
from p2pnode.node.runtime.build import open_run
from p2pnode.storage.homes.run_changes import replace_genesis
from tests.loopback import LogBook, found_network
from tests.loops import Loop, a_model, homes_for
from tests.raising import raises
from tests.running_nodes import take_steps

TRAINING = {"task": "digits", "steps": 4, "local_batch": 50, "momentum": 0.9, "lr": 0.05}


def files_of(home):
    """Returns all but the log and the run's record, which state a refusal."""
    files = (path for path in home.path.rglob("*") if path != home.log and path.parent != home.states)
    return {path: path.read_bytes() for path in files if path.is_file()}


def following(genesis, seed, recipe=None, **training):
    values = {"seed": seed, "f": 0, "recipe": recipe or {}, "training": TRAINING | training}
    return genesis_of(values, [member.model_dump() for member in genesis.members])


def codes(home, genesis):
    return [one.code for one in findings(home, NodeConfig.load(home.config), genesis)]


def fit(home):
    x = torch.randn(40, 4)
    p2pnode.fit(a_model(), (x, x[:, :1]), torch.nn.MSELoss(), home.path)


WAYS = {
    "run": "run HOME",
    "invite": "invite HOME --site=b --address=127.0.0.1:1 --task=regression",
    "next propose": "next propose HOME --task=regression",
    "members propose": "members propose HOME --steps=+1",
    "members join": "members join HOME",
    "fit": fit,
    "attach": lambda home: Loop(a_model()).run(home),
}
"""`tests/p2pnode/cli/found/test_invitations.py` has `join` and `next approve`."""


@pytest.mark.long
@pytest.mark.parametrize("way", WAYS)
def test_policy_closes_every_way_into_a_network_before_anything_changes(tmp_path, call, way):
    (home,) = homes_for(a_model(), tmp_path)
    home.config.write_text(home.config.read_text() + "epsilon_max = 3.0\n")
    before = files_of(home)
    if callable(enter := WAYS[way]):
        with raises("policy.epsilon", match=r"\[policy\.epsilon\]"):
            enter(home)
    else:
        code, _, error = call(*(home.path if word == "HOME" else word for word in enter.split()))
        assert (code, "[policy.epsilon]" in error) == (2, True), error
    assert files_of(home) == before


def test_new_home_cannot_begin_against_its_policy(tmp_path):
    with raises("policy.masks", match=r"policy\.masks"):
        found_network(tmp_path / "net", 1, require_secure_aggregation=True)
    assert not (tmp_path / "net").exists()


def test_doctor_reports_what_the_node_would_refuse(tmp_path, call):
    plain, (home,) = found_network(tmp_path, 1)
    take_steps(home, plain, 1)
    following(plain, 1, privacy=3.0).save(home.genesis)
    code, out, _ = call("doctor", home.path, "--json")
    (bad,) = [one for one in json.loads(out) if one["verdict"] == "bad"]
    assert (code, bad["check"], bad["code"]) == (1, "privacy", "privacy.too-late")
    assert bad["message"] == f"{bad['text']}. Remedy: {bad['remedy']}"
    assert bad["message"] in call("run", home.path)[2]


@pytest.mark.long
@pytest.mark.parametrize(
    ("option", "reason"),
    [("--privacy=3 --delta=0.01", "it allows to publish one"), ("--local-batch=1000", "cannot be drawn")],
)
def test_what_the_number_of_samples_forbids_is_found_before_the_run(tmp_path, call, option, reason):
    options = ("--task=digits", *option.split())
    code, _, error = call("invite", tmp_path / "a", "--site=b", "--address=127.0.0.1:1", *options)
    assert (code, reason in error, (tmp_path / "a").exists()) == (2, True, False)
    assert call("init", tmp_path, "--address=a=127.0.0.1:1", "--address=b=127.0.0.1:2", *options)[0] == 0
    assert reason in call("doctor", tmp_path / "a", "--json", "--patience=0.1")[1]
    assert reason in call("run", tmp_path / "a")[2]


def test_loop_does_not_train_without_noise_in_a_home_that_had_some(tmp_path):
    (home,) = homes_for(model := a_model(), tmp_path)
    take_steps(home, following(Genesis.load(home.genesis), 1, privacy=3.0), 1)
    with raises("privacy.dropped", match=r"privacy\.dropped"):
        Loop(model).run(home)


def test_own_local_steps_and_a_lost_journal_are_found_before_the_genesis_is_replaced(tmp_path):
    first, (home,) = found_network(tmp_path, 1, recipe={"name": "consensus"}, local_steps=5)
    assert codes(home, following(first, 1, {"name": "consensus", "local_steps": 5})) == []
    assert codes(home, following(first, 1, {"name": "consensus", "local_steps": 4})) == ["settings.local-steps"]
    home.journal.unlink()
    with pytest.raises(JournalMissing):
        codes(home, following(first, 1))


def test_node_logs_once_what_a_copied_genesis_weakens(tmp_path):
    first, (home, *_) = found_network(tmp_path, 3, recipe={"name": "consensus", "secure_aggregation": True})
    replace_genesis(home, first, None)
    following(first, 1, {"name": "consensus"}).save(home.genesis)
    for expected in (["weaker.masks"], []):
        open_run(home, NodeConfig.load(home.config), log := LogBook())
        assert [one["code"] for one in log.of("other terms")] == expected


@pytest.mark.long
@pytest.mark.parametrize(("steps", "privacy", "noted"), [(1, 3.0, True), (0, 3.0, False), (1, None, False)])
def test_peer_notes_that_a_new_key_forgets_the_budget(tmp_path, steps, privacy, noted):
    plain, (home, _) = found_network(tmp_path / "old", 2)
    replace_genesis(home, first := following(plain, 1, privacy=privacy), None)
    take_steps(home, first, steps)
    members = first.members[0], found_network(tmp_path / "new", 2)[0].members[1]
    renewed = following(first.model_copy(update={"members": members}), 2, privacy=privacy and 6.0)
    notes = [one for one in findings(home, NodeConfig.load(home.config), renewed) if one.code == "privacy.new-key"]
    assert [(one.verdict, "of node1 " in one.text) for one in notes] == [("note", True)] * noted
    assert "privacy.new-key" not in codes(home, following(first, 2, privacy=privacy and 6.0))
    replace_genesis(home, renewed, None)
    assert "privacy.new-key" not in codes(home, renewed)


@pytest.mark.long
@pytest.mark.parametrize("seed", range(6))
def test_gate_reads_from_the_home_the_budget_that_the_node_finds(tmp_path, seed):
    """Over a home's life: new networks with and without noise, stopped early or not, and returns to earlier ones."""
    draw, (first, (home,)) = random.Random(seed), found_network(tmp_path, 1)
    config, known, outcomes = NodeConfig.load(home.config), [], set()
    for number in range(1, 9):
        new = following(first, number, privacy=draw.choice([None, 2.0, 2.0, 4.0]))
        genesis = draw.choice([new, new, *known[-1:], *known[:1]])
        before, steps = files_of(home), draw.choice([0, 1, 4])
        try:
            admit(home, config, genesis)
        except ConfigError as refusal:
            admitted, reason = False, str(refusal)
        else:
            admitted = True
        assert files_of(home) == before
        if admitted:
            take_steps(home, genesis, steps)
            known.append(genesis)
        else:
            with pytest.raises(ConfigError) as of_the_node:
                take_steps(home, genesis, steps)
            assert str(of_the_node.value) == reason
        outcomes.add(admitted)
    assert outcomes == {True, False}
