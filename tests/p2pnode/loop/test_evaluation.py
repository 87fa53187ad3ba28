import json
import math
import random

import numpy as np
import pytest
import torch
from safetensors.torch import load_file
from torch import nn

from p2pnode.errors import RunFailed
from p2pnode.loop.evaluation import measure
from p2pnode.storage.homes.model_record import ModelRecord
from tests.loops import EXACT, Loop, a_model, codes_of, homes_for, results, started, vector, warnings_of
from tests.raising import raises

pytestmark = pytest.mark.long


HELD_OUT = torch.randn(64, 4, generator=torch.Generator().manual_seed(9))


def error(model, x=HELD_OUT):
    return {"loss": (model(x) - x.sum(1, keepdim=True)).square().mean(), "samples": len(x)}


def normalised():
    return nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Dropout(0.1), nn.Linear(8, 1))


def test_sites_agree_on_each_score_and_on_that_of_the_exported_model_over_all(tmp_path):
    model, parts = normalised(), HELD_OUT.split([40, 16, 8])
    homes = homes_for(model, tmp_path, 3, rounds=4, scoring={"score_every": 2})
    with homes[2].config.open("a") as file:
        file.write("share_scores = false\n")
    loops = [Loop(model, seed) for seed in range(3)]
    runs = (started(loops[i].run, homes[i], evaluate=lambda one, i=i: error(one, parts[i])) for i in range(3))
    scores = [network.result.scores for network in results(runs)]
    assert [entry["round"] for entry in scores[0]["rounds"]] == [0, 2]
    assert scores[0]["rounds"][0]["sites"]["node1"]["loss"] == error(model.eval(), parts[1])["loss"].item()
    exported = normalised().eval()
    exported.load_state_dict(load_file(homes[0].model))
    for own, part in zip(scores, parts, strict=True):
        assert list(own["final"]["sites"]) == ["node0", "node1"]
        assert own["final"]["own"]["loss"] == error(exported, part)["loss"].item()
        assert own["final"]["all"] == scores[0]["final"]["all"]
    assert scores[0]["final"]["all"]["loss"] == pytest.approx(error(exported, HELD_OUT[:56])["loss"].item())


def test_function_changes_neither_modes_nor_buffers_nor_randomness():
    def draws():
        return torch.rand(1).item(), np.random.rand(), random.random()

    def careless(model):
        assert not model.training
        assert not torch.is_grad_enabled()
        return {"draws": sum(draws()), **error(model.train()), "table": np.eye(2), "name": "text"}

    def seed():
        torch.manual_seed(0), np.random.seed(0), random.seed(0)

    model = normalised()
    model[2].eval()
    seed()
    expected = draws()
    seed()
    assert list(measure(careless, model).metrics) == ["draws"]
    assert draws() == expected
    assert [layer.training for layer in model] == [True, True, False, True]
    assert not model[1].running_mean.any()


@pytest.mark.parametrize(
    ("function", "code"),
    [
        (lambda _: 1 / 0, "evaluate.failed"),
        (lambda _: 0.3, "evaluate.no-loss"),
        (lambda _: {"val_loss": 0.3}, "evaluate.no-loss"),
    ],
)
def test_function_that_never_works_is_refused_at_the_first_step(tmp_path, function, code):
    [home], loop = homes_for(model := a_model(), tmp_path), Loop(model)
    with raises(code, match="evaluate: ") as refusal, loop.attach(home, evaluate=function):
        loop.train()
    assert refusal.value.remedy


def test_function_may_need_the_block_and_may_fail_later_without_changing_the_training(tmp_path):
    model = a_model()
    plain, scored = (homes_for(model, tmp_path / name, rounds=4, **EXACT)[0] for name in "ab")

    def evaluate(module):
        return error(module) if network.round in (0, 4) else {"loss": math.nan} if network.round == 1 else [][0]

    (other := Loop(model)).run(plain)
    with (loop := Loop(model)).attach(scored, evaluate=evaluate) as network:
        loop.train(16)
    assert torch.equal(loop.vector, other.vector)
    losses = [entry["own"]["loss"] for entry in network.result.scores["rounds"]]
    assert losses == [error(model)["loss"].item(), None]
    assert network.result.loss == error(loop.model)["loss"].item()
    assert codes_of(scored) == ["attach.loss-not-finite", "attach.evaluation-failed"]
    assert ["IndexError" in text for text in warnings_of(scored)] == [False, True]


@pytest.mark.parametrize("recipe", [EXACT, {"name": "trimmed"}])
def test_training_inside_the_function_is_undone_and_no_step_of_the_run(tmp_path, recipe):
    def tune(module):
        tuner = torch.optim.SGD([*module[2].parameters(), temperature := torch.ones((), requires_grad=True)], 0.1)
        with torch.enable_grad():
            for _ in range(5):
                tuner.zero_grad()
                (error(module)["loss"] * temperature).backward()
                tuner.step()
        return error(module)

    model = a_model()
    plain, tuned = (homes_for(model, tmp_path / name, personal="2", **recipe)[0] for name in "ab")
    (other := Loop(model)).run(plain, personal="2")
    network = (loop := Loop(model)).run(tuned, personal="2", evaluate=tune)
    assert torch.equal(loop.vector, other.vector)
    assert (codes_of(tuned), network.result.loss) == ([], tune(loop.model)["loss"].item())


def test_function_that_steps_the_loops_own_optimizer_is_refused(tmp_path):
    [home], loop = homes_for(model := a_model(), tmp_path), Loop(model)
    with raises("evaluate.steps-the-loop"), loop.attach(home, evaluate=lambda _: loop.optimizer.step()):
        loop.train()


def test_handed_in_score_is_shared_only_if_it_is_of_the_common_model(tmp_path):
    [home], loop = homes_for(model := a_model(), tmp_path, scoring={"score_every": 2}), Loop(model)
    with loop.attach(home) as network:
        assert network.score_due
        assert network.score(loss=3.0)
        assert not network.score_due
        loop.train(4)
        assert (network.common, network.score_due) == (True, False)
        loop.train(5)
        assert not network.score(loss=2.0)
        loop.train(3)
    assert [(one["round"], one["all"]["loss"]) for one in network.result.scores["rounds"]] == [(0, 3.0)]
    assert [verdict["kind"] for verdict in json.loads(home.result.read_text())["verdicts"]] == ["not checked"]
    network.report(loss=1.0)
    assert network.result.verdicts == ()


def test_recipe_without_a_common_model_scores_the_final_one(tmp_path):
    [home], loop = homes_for(model := a_model(), tmp_path, name="dsgd"), Loop(model)
    assert loop.run(home, evaluate=error).result.loss == error(loop.model)["loss"].item()


def test_keep_best_ends_with_the_personal_layers_and_statistics_of_the_best_round(tmp_path):
    model = normalised()
    homes = homes_for(model, tmp_path, 2, rounds=6, personal="3", scoring={"keep_best": True})

    def run(loop, home):
        seen = {}

        def evaluate(module):
            seen.setdefault(len(seen), (vector(module), module[1].running_mean.clone()))
            return error(module)

        with loop.attach(home, personal="3", evaluate=evaluate) as network:
            while not network.finished:
                loop.optimizer.param_groups[0]["lr"] = 0.02 if network.round < 3 else 50.0
                loop.train()
        assert network.best_round == 3
        assert torch.equal(loop.vector, seen[3][0])
        assert network.result.certified
        return seen[3][1]

    loops = [Loop(model, seed) for seed in range(2)]
    means = results(started(run, loop, home) for loop, home in zip(loops, homes, strict=True))
    torch.testing.assert_close(loops[0].model[1].running_mean, sum(means) / 2)
    again = Loop(model)
    waiting = started(Loop(model).run, homes[1], personal="3")
    again.run(homes[0], personal="3")
    results([waiting])
    for name, tensor in loops[0].model.state_dict().items():
        assert torch.equal(again.model.state_dict()[name], tensor), name


@pytest.mark.parametrize(("losses", "best", "kinds"), [((3, 1, 2), 1, []), ((1, 2, 3), 0, ["no better"])])
def test_keep_best_by_handed_in_scores_says_that_the_last_model_had_none(tmp_path, losses, best, kinds):
    [home], loop = homes_for(model := a_model(), tmp_path, scoring={"keep_best": True}), Loop(model)
    models = []
    with loop.attach(home) as network:
        for loss in losses:
            network.score(loss=loss)
            models.append(loop.vector)
            loop.train(4)
    assert torch.equal(loop.vector, models[best])
    assert [verdict.kind for verdict in network.result.verdicts] == [*kinds, "not chosen"]


def test_loss_that_is_never_finite_is_named_before_the_training_and_fails_the_run(tmp_path):
    [home], loop = homes_for(model := a_model(), tmp_path), Loop(model)
    with raises("run.failed", RunFailed, match="loss is nan, and the initial model's was nan. Remedy: check this"):
        loop.run(home, evaluate=lambda module: error(module, HELD_OUT * math.nan))
    assert codes_of(home)[0] == "attach.initial-loss-not-finite"


def test_loss_that_was_never_finite_is_not_blamed_on_the_training_of_an_asynchronous_recipe(tmp_path):
    [home] = homes_for(model := a_model(), tmp_path, name="trimmed")
    with raises("run.failed", RunFailed, match="the initial model's was nan"):
        Loop(model).run(home, evaluate=lambda module: error(module, HELD_OUT * math.nan))


@pytest.mark.parametrize("name", ["consensus", "trimmed"])
@pytest.mark.parametrize("way", ["evaluate", "zero loss", "score", "report"])
def test_site_without_test_data_succeeds_with_one_note(tmp_path, name, way):
    def nothing(module):
        return {"loss": 0.0, "samples": 0} if way == "zero loss" else error(module, HELD_OUT[:0])

    [home], loop = homes_for(model := a_model(), tmp_path, name=name), Loop(model)
    with loop.attach(home, evaluate=None if way in ("score", "report") else nothing) as network:
        while not network.finished:
            if way == "score":
                network.score(**nothing(loop.model))
            loop.train()
    network.report(**nothing(loop.model) if way == "report" else {"loss": math.nan})
    assert (network.result.failure, network.result.loss) == (None, None)
    assert codes_of(home).count("attach.no-test-data") == 1
    assert "learning rate" not in " ".join(warnings_of(home))


@pytest.mark.parametrize("name", ["consensus", "trimmed"])
def test_loss_that_is_not_finite_in_later_rounds_is_named_once_and_is_never_the_kept_best(tmp_path, name):
    scoring = {"score_every": 1, "keep_best": True} if name == "consensus" else None
    [home] = homes_for(model := a_model(), tmp_path, name=name, rounds=20, scoring=scoring)
    with home.config.open("a") as file:
        file.write("evaluate_every = 1\n")
    spoiled = iter([1, 1, -math.inf, 1, math.nan])
    network = Loop(model).run(home, evaluate=lambda module: {"loss": error(module)["loss"] * next(spoiled, 1)})
    assert network.result.failure is None
    assert [code for code in codes_of(home) if "finite" in code] == ["attach.loss-not-finite"]
    assert ModelRecord.load(home).best > 10


def test_with_overlap_a_score_is_due_only_while_it_can_travel_and_a_late_one_is_named(tmp_path):
    [home], loop = homes_for(model := a_model(), tmp_path, rounds=4, overlap=True), Loop(model)
    with loop.attach(home) as network:
        loop.train(4)
        with network.common_model():
            assert not network.score_due
            network.score(loss=1.0)
        while not network.finished:
            if network.score_due:
                network.score(loss=1.0)
            loop.train()
    assert {1, 2, 3} <= {one["round"] for one in network.result.scores["rounds"] if one["sites"]}
    assert codes_of(home) == ["attach.score-too-late"]
