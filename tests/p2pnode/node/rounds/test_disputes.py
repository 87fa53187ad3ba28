"""Real nodes whose states differ keep the right one, and only a node that has miscalculated is told so."""

import asyncio

import pytest
import uvloop
from torch import nn

from p2pnode.defence.common_model import CommonModel
from p2pnode.node.rounds import disputes
from p2pnode.storage.round_log import log_files
from tests.loopback import PATIENCE_S, found_network
from tests.loops import Loop, homes_for, started
from tests.nodes.test_rounds import assert_one_certified_model, consensus
from tests.running_nodes import make, model

pytestmark = pytest.mark.long

STEPS = 3


@pytest.fixture(autouse=True)
def short_stay(monkeypatch):
    monkeypatch.setattr(disputes, "STAY_S", 0.2)


def flips(step, times, part="vector"):
    """Returns a fault that flips an exponent bit of the state, the first `times` times that a node computes a round."""
    left = [True] * times

    def damage(node):
        common = node.worker.replica.model

        def move(at, *arguments, true=common.move):
            true(at, *arguments)
            if at == step and left and left.pop():
                getattr(common, part).view("u4")[-1] ^= 1 << 30

        common.move = move

    return damage


def run(homes, fault=lambda node: None):
    """Runs each home as `p2pnode run` does, the first one with the fault. Returns the outcomes and all their nodes."""
    nodes = {home: [] for home in homes}

    async def run_home(home):
        while True:
            nodes[home].append(node := make(home))
            if home is homes[0]:
                fault(node)
            result = await node.run()
            if not node.move_on():
                return result

    async def work():
        return await asyncio.wait_for(asyncio.gather(*map(run_home, homes), return_exceptions=True), PATIENCE_S)

    return uvloop.run(work()), list(nodes.values())


def blames(nodes):
    return [line for node in nodes for event in ("miscalculated", "state fetched") for line in node._log.of(event)]


@pytest.mark.parametrize(("step", "every"), [(0, 50), (STEPS - 1, 1)])
def test_two_nodes_compute_a_tied_round_again_and_finish(tmp_path, step, every):
    genesis, homes = consensus(tmp_path, 2, 0, STEPS, checkpoint_every=every)
    results, (faulty, healthy) = run(homes, flips(step, 1))
    assert [(one.failure, one.miscalculations, one.skipped) for one in results] == [(None, 1, 0), (None, 0, 0)]
    assert ([line["code"] for line in blames(faulty)], blames(healthy)) == (["run.miscalculated"], [])
    assert_one_certified_model(genesis, homes)
    assert 1e-12 < abs(model(homes[0])[-1]) < 1e6
    assert all(sorted(home.rounds.iterdir()) == log_files(home.rounds) for home in homes), "no fallback is left"


def test_scripts_stop_at_a_tie_and_end_after_a_restart_as_if_it_had_not_happened(tmp_path, monkeypatch):
    def train(homes):
        loops = [Loop(network, seed) for seed in range(len(homes))]
        runs = [started(loop.run, home) for loop, home in zip(loops, homes, strict=True)]
        return [getattr(one.exception(PATIENCE_S), "code", None) for one in runs], loops[1].model.state_dict()

    def move(common, step, *arguments, true=CommonModel.move, flips=iter([1])):  # noqa: B008
        true(common, step, *arguments)
        common.vector[0] += next(flips, 0) if step == STEPS - 1 else 0

    network = nn.Sequential(nn.BatchNorm1d(4), nn.Linear(4, 1))
    calm, tied = (homes_for(network, tmp_path / name, 2, rounds=STEPS) for name in ("calm", "tied"))
    _, expected = train(calm)
    monkeypatch.setattr(CommonModel, "move", move)
    assert train(tied)[0] == ["run.states-differ"] * 2
    errors, found = train(tied)
    assert errors == [None, None]
    assert all(found[name].equal(expected[name]) for name in ("0.running_mean", "0.running_var", "1.weight"))


def test_lasting_tie_fails_all_nodes_and_a_restart_on_a_sound_machine_finishes(tmp_path):
    recipe = {"name": "consensus", "local_steps": 1, "outer_momentum": 0.9}
    genesis, homes = found_network(tmp_path, 2, steps=STEPS, recipe=recipe, checkpoint_every=1)
    errors, nodes = run(homes, flips(1, 9, "momentum"))
    for error, of_home in zip(errors, nodes, strict=True):
        assert (error.code, len(of_home), blames(of_home)) == ("run.states-differ", 2, [])
        assert "still differ after round 2" in error.text
    assert not any(home.model_certificate.exists() for home in homes)
    assert [result.miscalculations for result in run(homes)[0]] == [1, 0]
    assert_one_certified_model(genesis, homes)


def test_outvoted_node_has_miscalculated_also_after_a_restart(tmp_path):
    genesis, homes = consensus(tmp_path, 3, 0, STEPS)
    results, nodes = run(homes, flips(1, 9))
    [line] = blames(nodes[0])
    assert line["code"] == "run.miscalculated"
    assert [result.miscalculations for result in results] == [1, 0, 0]
    assert_one_certified_model(genesis, homes)

    async def status_at_next_start():
        return make(homes[0]).status()

    assert uvloop.run(status_at_next_start())["miscalculations"] == 1


def test_other_initial_weights_are_no_tie_and_no_miscalculation(tmp_path):
    def other_processor(node):
        node.worker.replica.model.vector[0] += 1

    genesis, homes = consensus(tmp_path, 2, 0, 1)
    results, nodes = run(homes, other_processor)
    assert [result.miscalculations for result in results] == [0, 0]
    assert blames(nodes[1]) == [{"reason": "the node had other initial weights than its peers"}]
    assert_one_certified_model(genesis, homes)
