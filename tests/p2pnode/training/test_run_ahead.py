"""Real nodes with overlap."""

import asyncio
import json

import pytest
import torch
from safetensors.numpy import load_file

from p2pnode.config.genesis import RecipeSettings
from p2pnode.loop.distributed import ranks
from p2pnode.protocols.committee import Committee
from p2pnode.training.overlap import Progress
from p2pnode.training.run_ahead import RunAhead
from tests.loopback import found_network, until
from tests.loops import EXACT, Loop, a_model, homes_for, results, started, warnings_of
from tests.raising import raises
from tests.running_nodes import make, run_all, run_homes

pytestmark = pytest.mark.long


def test_built_in_trainers_run_ahead_and_certify_one_model(tmp_path, monkeypatch):
    resumed, resume = [], RunAhead.resume
    monkeypatch.setattr(RunAhead, "resume", lambda *given: resumed.append(taken := resume(*given)) or taken)
    _, homes = found_network(tmp_path, 2, steps=6, recipe={"name": "consensus", "local_steps": 10, "overlap": True})
    ends = asyncio.run(run_homes(homes))
    assert 0 < max(resumed) < 10
    assert all(end.certified and end.accuracy > 0.7 and 0 < end.computing_share <= 1 for end in ends)
    assert len({load_file(home.checkpoint)["model"].tobytes() for home in homes}) == 1


def test_built_in_trainer_never_runs_ahead_unasked(tmp_path, monkeypatch):
    monkeypatch.setattr(RunAhead, "hand_over", lambda *_: pytest.fail("it ran ahead"))
    _, homes = found_network(tmp_path, 1, steps=3, recipe={"name": "consensus", "local_steps": 10})
    assert [end.certified for end in asyncio.run(run_homes(homes))] == [True]


def test_private_trainer_that_is_stopped_while_ahead_resumes_and_keeps_its_budget(tmp_path):
    recipe, training = {"name": "consensus", "local_steps": 3, "overlap": True}, {"task": "digits", "privacy": 8.0}
    _, homes = found_network(tmp_path, 2, steps=3, recipe=recipe, training=training)

    async def stop_during_the_first_exchange():
        node = make(homes[0])
        start, running = node.worker.trainer.vector, asyncio.ensure_future(run_all(node))
        await until(lambda: node.status()["gradients"] == 5)
        node.stop()
        await running
        assert torch.equal(node.worker.trainer.vector, start)

    asyncio.run(stop_during_the_first_exchange())
    assert not load_file(homes[0].checkpoint)["momentum"].any()
    for end in asyncio.run(run_homes(homes)):
        assert (end.certified, end.aggregated) == (True, {"node0": 3, "node1": 3})
        assert 7.9 < end.privacy["epsilon"] <= 8


def test_masked_loops_learn_and_share_their_scores(tmp_path, monkeypatch, full_rounds):
    resumed, put_back = [], Progress.put_back
    monkeypatch.setattr(Progress, "put_back", lambda *given: resumed.append(fits := put_back(*given)) or fits)
    model, options = a_model(), {"overlap": True, "secure_aggregation": True, "scoring": {"score_every": 2}}
    loops, homes = [Loop(model, seed) for seed in range(5)], homes_for(model, tmp_path, 5, 1, rounds=6, **options)

    def evaluate(module):
        return {"loss": Loop(module).loss(200)}

    ends = results([started(loop.run, home, evaluate=evaluate) for loop, home in zip(loops, homes, strict=True)])
    assert any(resumed)
    assert all(end.result.certified for end in ends)
    assert all(torch.equal(loop.vector, loops[0].vector) for loop in loops)
    scores = ends[0].result.scores
    assert scores["final"]["all"]["loss"] < scores["rounds"][0]["all"]["loss"] / 2


def test_loops_take_their_planned_steps_and_see_the_same_model_after_each_round(tmp_path):
    model = a_model()
    homes = homes_for(model, tmp_path, 2, rounds=5, overlap=True, **EXACT)

    def site(index):
        loop, common, ahead = Loop(model, index), {}, 0
        with loop.attach(homes[index], steps=20) as network:
            for step in range(1, 21):
                assert not network.finished
                before = network.round
                loop.train()
                ahead = max(ahead, step - 4 * network.round)
                assert network.common == (network.round != before)
                if network.common:
                    common[network.round] = loop.vector
            assert network.finished
        assert 4 <= ahead < 8
        assert (network.result.certified, warnings_of(homes[index])) == (True, [])
        return common

    one, other = results(started(site, index) for index in range(2))
    assert list(one) == [1, 2, 3, 4, 5]
    torch.testing.assert_close(one, other, rtol=0, atol=0)


def test_sites_of_unequal_size_take_their_last_step_in_the_last_round(tmp_path):
    model = a_model()
    homes = homes_for(model, tmp_path, 2, training={"loop_rounds": 3}, overlap=True, **EXACT)

    def site(home, steps):
        loop = Loop(model, steps)
        with loop.attach(home, steps=steps) as network:
            return [loop.train() and network.finished for _ in range(steps)]

    for finished in results(started(site, home, steps) for home, steps in zip(homes, (4, 29), strict=True)):
        assert finished == [False] * (len(finished) - 1) + [True]


def test_best_model_has_the_personal_layers_with_which_it_was_scored(tmp_path):
    loop, scored = Loop(a_model()), []
    [home] = homes_for(loop.model, tmp_path, rounds=4, personal="2", scoring={"keep_best": True}, overlap=True)

    def evaluate(_):
        scored.append(loop.vector)
        return {"loss": 1 + abs(len(scored) - 3)}

    assert loop.run(home, personal="2", evaluate=evaluate).best_round == 2
    assert torch.equal(loop.vector, scored[2])


@pytest.mark.parametrize("steps", [9, 11])
def test_last_planned_step_has_the_final_model_though_the_last_round_is_short(tmp_path, steps):
    loop = Loop(a_model())
    [home] = homes_for(loop.model, tmp_path, overlap=True, training={"loop_rounds": 3})
    with loop.attach(home, steps=steps) as network:
        loop.train(steps)
        assert (network.finished, network.round) == (True, 3)
    assert (network.result.aggregated, warnings_of(home)) == ({"node0": 3}, [])


def test_other_ranks_follow_each_change_that_the_node_makes(tmp_path, monkeypatch):
    """The second model takes the same steps as the first, as under DDP, and all broadcasts."""
    loop = Loop(a_model())
    follower = loop.vector

    def broadcast(_, tensors):
        follower.copy_(torch.cat([tensor.detach().flatten() for tensor in tensors]))

    monkeypatch.setattr(ranks.Ranks, "tensors", broadcast)
    with loop.attach(homes_for(loop.model, tmp_path, overlap=True)[0]) as network:
        while not network.finished:
            with torch.no_grad():
                for tensor in (follower, *loop.model.parameters()):
                    tensor += 0.25
            loop.optimizer.step()
            assert torch.equal(follower, loop.vector)


def test_loop_that_ends_while_it_is_ahead_contributes_those_steps(tmp_path):
    loop = Loop(a_model())
    start, [home] = loop.vector, homes_for(loop.model, tmp_path, rounds=2, overlap=True, **EXACT)
    with loop.attach(home):
        for _ in range(5):
            for parameter in loop.model.parameters():
                parameter.data += 1
            loop.optimizer.step()
    torch.testing.assert_close(loop.vector, start + 5)
    assert not [text for text in warnings_of(home) if "rounds to go" in text]


@pytest.mark.parametrize(
    ("settings", "code"),
    [
        ({"name": "dsgd", "local_steps": 4}, "conflict.overlap.rounds"),
        ({"name": "trimmed", "local_steps": 4, "slices": 2}, "conflict.overlap.slices"),
        ({"name": "trimmed", "local_steps": 4, "staleness": 1}, "conflict.overlap.staleness"),
        ({"name": "consensus", "local_steps": 1}, "conflict.overlap.local-steps"),
        ({"name": "consensus", "slices": 2}, "conflict.slices.asynchronous"),
    ],
)
def test_overlap_is_refused_where_nothing_could_run_ahead(settings, code):
    with raises(code):
        RecipeSettings(overlap=True, **settings).recipe(Committee(4, 1))


def test_genesis_without_overlap_does_not_name_it():
    assert "overlap" not in json.loads(RecipeSettings(name="consensus").model_dump_json())
