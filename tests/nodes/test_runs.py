"""A home keeps every run: real nodes, with one genesis after another."""

import asyncio
import copy
import json
import shutil

import pytest
import torch
import uvloop
from torch import nn

import p2pnode
from p2pnode.config.genesis import Genesis
from p2pnode.storage.homes.runs import Runs
from tests.loopback import found_network, until
from tests.loops import Loop, a_model, homes_for
from tests.old_homes import leave_files
from tests.raising import raises
from tests.running_nodes import make, run_all, run_homes

pytestmark = pytest.mark.long


CONSENSUS = {"name": "consensus", "local_steps": 1}


def give(homes, genesis, **changes):
    genesis = Genesis.checked({**genesis.model_dump(), **changes}, "a genesis")
    for home in homes:
        genesis.save(home.genesis)
    return genesis


def run(homes):
    return uvloop.run(run_homes(homes))


def stop_at(homes, step):
    async def work():
        nodes = [make(home) for home in homes]
        running = asyncio.ensure_future(run_all(*nodes))
        await until(lambda: nodes[0].worker.model_step >= step)
        for node in nodes:
            node.stop()
        assert await running == [None] * len(nodes)

    uvloop.run(work())


@pytest.fixture
def exported(call, tmp_path):
    def export(home, *options):
        out = tmp_path / "out.safetensors"
        code, _, error = call("export", home.path, out, *options)
        assert code == 0, error
        certificate = out.with_name("out.safetensors.certificate")
        return out.read_bytes(), certificate.read_bytes() if certificate.exists() else None

    return export


@pytest.mark.parametrize("recipe", [CONSENSUS, {}], ids=["consensus", "trimmed"])
def test_both_models_keep_their_bytes_when_the_first_genesis_returns(tmp_path, call, exported, recipe):
    first, homes = found_network(tmp_path, 2, steps=3, recipe=recipe)
    home, ended = homes[0], run(homes)
    one = exported(home)
    give(homes, first, seed=7)
    assert exported(home, "--run", 1) == one, "before the node has seen the new genesis"
    code, _, error = call("export", home.path, tmp_path / "x")
    assert (code, "its run has not begun. Remedy: choose --run 1" in error) == (2, True)

    later = run(homes)
    two = exported(home)
    assert one[0] != two[0]
    assert json.loads(home.result.read_text())["loss"] == later[0].loss != ended[0].loss
    assert json.loads(call("evaluate", home.path, "--run", 1, "--json")[1])["loss"] == ended[0].loss
    give(homes, first)
    assert exported(home) == one
    assert [(result.loss, result.certified) for result in run(homes)] == [(r.loss, r.certified) for r in ended]
    assert [exported(home), exported(home, "--run", 1), exported(home, "--run", 2)] == [one, one, two]
    listed = json.loads(call("runs", home.path, "--json")[1])["runs"]
    assert [(row["run"], row["present"], row["state"], row["step"], row["loss"]) for row in listed] == [
        (1, True, "finished", 3, ended[0].loss),
        (2, False, "finished", 3, later[0].loss),
    ]


def test_consensus_that_all_left_within_a_round_resumes_after_another_run(tmp_path):
    first, homes = found_network(tmp_path, 2, steps=12, recipe=CONSENSUS)
    stop_at(homes, 2)
    give(homes, first, recipe={}, score_every=None, training={**first.training.model_dump(), "steps": 2})
    run(homes)
    give(homes, first)
    assert [(result.steps, result.certified) for result in run(homes)] == [(12, True)] * 2


def test_site_that_deleted_a_run_rejoins_its_peers(tmp_path, call):
    _, homes = found_network(tmp_path, 4, 1, steps=5, recipe=CONSENSUS)
    stop_at(homes, 2)
    assert call("runs", homes[3].path, "--delete", 1, "--rejoin")[0] == 0
    assert [result.certified for result in run(homes)] == [True] * 4
    assert not any(list(home.evidence.glob("*")) for home in homes)


def test_no_deletion_refunds_privacy(tmp_path, call):
    first, (home,) = found_network(tmp_path, 1, steps=2, training={"task": "digits", "privacy": 4.0})
    run([home])
    assert call("runs", home.path, "--delete", 1)[0] == 0
    give([home], first, seed=7)
    with raises("privacy.spent", match="privacy = 4: earlier runs"):
        make(home)


def test_deleted_run_is_refused_and_its_number_is_not_used_again(tmp_path, call):
    first, (home,) = found_network(tmp_path, 1, steps=2, recipe=CONSENSUS)
    run([home])
    journal = home.journal.read_bytes()
    assert call("runs", home.path, "--delete", 1)[0] == 0
    assert home.journal.read_bytes() == journal
    assert not list(home.path.rglob("*.safetensors*"))
    with raises("home.run-not-resumable", match=r"deleted.* --seed"):
        make(home)
    give([home], first, seed=7)
    run([home])
    assert [(one.number, one.entry.deleted) for one in Runs(home).all] == [(1, True), (2, False)]
    assert "run 1 of" in call("export", home.path, tmp_path / "x", "--run", 1)[2]
    assert "2*" in call("runs", home.path)[1]


def test_more_steps_continue_the_run_and_keep_its_first_certified_model(tmp_path, call, exported):
    _, (home,) = found_network(tmp_path, 1, steps=2, recipe=CONSENSUS)
    (ended,), short = run([home]), exported(home)
    assert call("members", "propose", home.path, "--steps", "+2")[0] == 0

    async def work():
        node = make(home)
        await run_all(node)
        assert node.move_on()

    uvloop.run(work())
    (longer,) = run([home])
    assert (longer.steps, longer.aggregated, longer.certified) == (4, {"node0": 4}, True)
    assert exported(home, "--step", 2) == short != exported(home)
    assert json.loads(call("evaluate", home.path, "--run", 1, "--step", 2, "--json")[1])["loss"] == ended.loss
    (listed,) = json.loads(call("runs", home.path, "--json")[1])["runs"]
    assert (listed["step"], listed["earlier_ends"]) == (4, [2])


def test_model_that_an_earlier_release_left_beside_the_next_checkpoint_exports(tmp_path, call, exported):
    first, (home,) = found_network(tmp_path, 1, steps=2, recipe=CONSENSUS)
    run([home])
    one = exported(home)
    for file in (home.run_index, home.tally, tmp_path / "genesis.json"):
        file.unlink()
    shutil.rmtree(home.runs)
    leave_files(home, give([home], first, seed=7), step=1)
    assert exported(home, "--run", 1) == one, "without its genesis"
    give([home], first)
    with raises("home.run-not-resumable", match=r"overwritten.* --run 1"):
        make(home)
    assert exported(home) == one


@pytest.mark.parametrize("way", ["fit", "attach"])
def test_scripts_begin_each_run_with_its_own_weights(tmp_path, exported, way):
    models = [a_model(), nn.Sequential(nn.Linear(4, 1))]
    (home,), (other,) = (homes_for(model, tmp_path / str(place), rounds=2) for place, model in enumerate(models))
    first, x = Genesis.load(home.genesis), torch.randn(32, 4)

    def train(model):
        if way == "attach":
            Loop(model).run(home)
        else:
            p2pnode.fit(
                copy.deepcopy(model),
                (x, x.sum(1, keepdim=True)),
                nn.MSELoss(),
                home.path,
                metric=lambda y, wanted: -(y - wanted).abs().mean(),
            )
        return exported(home)

    one = train(models[0])
    give([home], first, training=Genesis.load(other.genesis).training.model_dump())
    shutil.copyfile(other.start, home.start)
    assert exported(home, "--run", 1) == one
    two = train(models[1])
    give([home], first)
    assert train(models[0]) == one != two == exported(home, "--run", 2)
