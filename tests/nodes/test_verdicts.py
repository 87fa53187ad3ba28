"""Real nodes of both recipes judge the final model of a script and of `fit`."""

import copy
import itertools
import json
from contextlib import suppress
from functools import partial

import pytest
import torch
from torch import nn
from typer.testing import CliRunner

import p2pnode
from p2pnode.cli import app
from p2pnode.errors import RunFailed
from tests.loops import EXACT, Loop, homes_for, results, started, vector
from tests.ruined_runs import LOCAL_STEPS, ROUNDS, SITES, Draw, runs

pytestmark = pytest.mark.long


def by_script(draw, site, model, home, faulty):
    optimizer, steps = draw.optimizer(model.parameters()), itertools.count()
    with p2pnode.attach(model, optimizer, home.path, evaluate=partial(draw.evaluate, site)) as network:
        while not network.finished:
            draw.step(site, next(steps), model, optimizer, faulty)


def by_fit(draw, site, model, home, faulty):
    def optimizer(module):
        made, steps = draw.optimizer(module.parameters()), itertools.count()
        if faulty:
            made.register_step_pre_hook(lambda *_: made.param_groups[0].update(lr=draw.faulty_rate(site, next(steps))))
        return made

    metric = None if draw.classes and not draw.by_hand else lambda outputs, y: -draw.loss(outputs, y)
    p2pnode.fit(model, draw.train[site], draw.loss, home.path, test=draw.test[site], metric=metric, optimizer=optimizer)


WAYS = list(itertools.product(["consensus", "trimmed"], [by_script, by_fit]))


def run(draw, folder, recipe, train, *, faulty, sites=SITES):
    """Returns the final weights, and for each site the codes of its verdicts, with "fails" if it does."""
    homes = homes_for(draw.model, folder, sites, rounds=ROUNDS, name=recipe, **EXACT if recipe == "consensus" else {})
    models = [copy.deepcopy(draw.model) for _ in homes]
    for job in [started(train, draw, site, models[site], home, faulty) for site, home in enumerate(homes)]:
        with suppress(RunFailed):
            results([job])
    ends = [json.loads(home.result.read_text()) for home in homes]
    return vector(models[0]), [
        [one["code"] for one in end["findings"] if one["code"].startswith("verdict")] + ["fails"] * bool(end["failure"])
        for end in ends
    ]


@pytest.mark.parametrize(("recipe", "train"), WAYS)
def test_dead_model_gets_a_verdict_although_its_loss_falls(tmp_path, recipe, train):
    draw = next(each for each in map(Draw, itertools.count()) if each.data == "rare outcome")
    draw.model = nn.Sequential(nn.Linear(8, 8), nn.ReLU(), nn.Linear(8, 2))
    nn.init.constant_(draw.model[0].bias, -20)
    assert run(draw, tmp_path, recipe, train, faulty=False, sites=1)[1] == [["verdict.like-a-constant"]]
    for words in (f"status {tmp_path}/node0", f"export {tmp_path}/node0 {tmp_path}/model.safetensors"):
        assert "constant" in CliRunner().invoke(app, words).output


@pytest.mark.nightly
def test_ruined_runs_of_real_nodes_are_reported(tmp_path):
    reported = []
    for draw, is_ruined, path in runs(itertools.count(5000)):
        if not is_ruined:
            twin = path[-1]
            continue
        weights, sites = run(draw, tmp_path / str(draw.seed), *WAYS[len(reported) % len(WAYS)], faulty=True)
        if draw.is_ruined(weights, twin):
            reported.append(any(sites))
        if len(reported) == 30:
            break
    assert sum(reported) >= 27


def test_script_of_trimmed_scores_its_initial_model_after_the_last_step_also_after_a_restart(tmp_path):
    model, seen = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4), nn.Linear(4, 1)), []
    (home,) = homes_for(model, tmp_path, name="trimmed", rounds=4)

    def evaluate(module):
        seen.append(copy.deepcopy(module.state_dict()))
        return {"loss": 1 + (vector(module) - vector(model)).norm()}

    with suppress(InterruptedError), (loop := Loop(model)).attach(home, evaluate=evaluate):
        loop.train(2 * LOCAL_STEPS)
        raise InterruptedError
    assert not seen
    result = (loop := Loop(model)).run(home, evaluate=evaluate).result
    torch.testing.assert_close(seen, [each.state_dict() for each in (loop.model, model, loop.model)], rtol=0, atol=0)
    assert loop.model[1].running_mean.any()
    assert [one.kind for one in result.verdicts] == ["no better"]
    assert Loop(model).run(home, evaluate=evaluate).result.verdicts == result.verdicts


def test_result_of_trimmed_has_what_the_first_call_of_evaluate_returns_and_reports(tmp_path):
    loop, calls = Loop(nn.Linear(4, 1)), itertools.count(1)

    def evaluate(_):
        network.report(call=(call := next(calls)), loss=7)
        return {"loss": 0.5 * (call == 1)}  # as over a generator, which the first call uses up

    with loop.attach(homes_for(loop.model, tmp_path, name="trimmed")[0], evaluate=evaluate) as network:
        while not network.finished:
            loop.train()
    assert (network.result.metrics, network.result.loss) == ({"call": 1}, 0.5)
    assert not network.result.verdicts
