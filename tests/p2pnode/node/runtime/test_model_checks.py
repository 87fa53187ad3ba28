"""A model that is not finite, or that nobody trained, is never a success."""

import json
import math

import numpy as np
import pytest
import torch
from torch import nn

import p2pnode
from p2pnode.arrays.vectors import from_wire, to_wire
from p2pnode.config.recipe import build_recipe
from p2pnode.errors import RunFailed
from p2pnode.node.runtime.model_checks import InitialModel
from p2pnode.protocols.committee import Committee
from p2pnode.protocols.header import Slot
from tests.loops import Loop, a_model, homes_for, results, started
from tests.raising import raises

pytestmark = pytest.mark.long


RECIPES = pytest.mark.parametrize("name", ["consensus", "trimmed"])


def failure(home):
    return json.loads(home.result.read_text())["failure"]


def with_rates(loop, home, rate):
    with loop.attach(home) as network:
        while not network.finished:
            loop.optimizer.param_groups[0].update(lr=rate(network.round), momentum=0)
            loop.train()
    return network


@RECIPES
def test_warm_up_that_diverges_late_fails_at_every_site(tmp_path, name):
    homes = homes_for(model := nn.Linear(4, 1), tmp_path, 2, rounds=8, name=name)
    sites = [
        started(with_rates, Loop(model), home, lambda at: 0.02 if at < 5 else 10.0 ** (4 * at - 18)) for home in homes
    ]
    for site, home in zip(sites, homes, strict=True):
        with raises("run.failed", RunFailed, match="diverged"):
            results([site])
        assert "training diverged" in failure(home)
    for restarted in [started(Loop(model).run, home) for home in homes]:
        with raises("run.failed", RunFailed, match="diverged"):
            results([restarted])


@RECIPES
def test_discarded_round_of_all_and_a_last_one_of_one_site_are_harmless(tmp_path, name):
    homes = homes_for(model := a_model(), tmp_path, 2, rounds=6, name=name)
    sites = [
        started(with_rates, Loop(model), home, lambda at, bad=bad: math.inf if at in bad else 0.02)
        for home, bad in zip(homes, [(2,), (2, 5)], strict=True)
    ]
    assert [(one.result.discarded, one.result.failure) for one in results(sites)] == [(1, None), (2, None)]


@RECIPES
def test_loops_that_never_call_the_attached_step_fail_unless_a_peer_trained(tmp_path, name):
    def uncounted(home, rate):
        loop = Loop(model)
        with loop.attach(home):
            loop.loss().backward()
            for parameter in loop.model.parameters():
                parameter.data -= rate * parameter.grad

    model = a_model()
    for site in [started(uncounted, home, 0.1) for home in homes_for(model, tmp_path / "none", 2, name=name)]:
        with raises("run.failed", RunFailed, match="nobody trained"):
            results([site])
    idle, busy = homes_for(model, tmp_path / "one", 2, name=name)
    results([started(uncounted, idle, 0.0), started(Loop(model).run, busy)])


def test_reported_loss_that_is_not_finite_fails_the_run(tmp_path):
    (home,) = homes_for(model := a_model(), tmp_path)
    network = Loop(model).run(home)
    network.report(accuracy=math.nan)
    assert failure(home) is None
    with raises("run.failed", RunFailed, match="test loss is inf"):
        network.report(loss=math.inf)
    assert "test loss is inf" in failure(home)


@RECIPES
def test_fit_fails_with_finite_weights_whose_test_loss_is_not(tmp_path, name):
    (home,) = homes_for(model := nn.Linear(4, 1), tmp_path, name=name, training={"lr": 0.01})
    x = torch.randn(64, 4, generator=torch.Generator().manual_seed(0))
    y = x.sum(1, keepdim=True)
    with raises("run.failed", RunFailed, match="test loss is inf"):
        p2pnode.fit(model, (x, y), nn.MSELoss(), home.path, test=(1e30 * x, y), metric=lambda *_: 0.0)


@RECIPES
def test_fit_with_empty_test_data_succeeds_with_a_note_and_scores_nothing(tmp_path, name, caplog):
    (home,) = homes_for(model := nn.Linear(4, 1), tmp_path, name=name, training={"lr": 0.01})
    x = torch.randn(64, 4, generator=torch.Generator().manual_seed(0))
    y = x.sum(1, keepdim=True)
    fitted = p2pnode.fit(model, (x, y), nn.MSELoss(), home.path, test=(x[:0], y[:0]), metric=lambda *_: 0.0)
    result = json.loads(home.result.read_text())
    assert (fitted.loss, result["failure"]) == (None, None)
    assert "run.no-test-data" in [one["code"] for one in result["findings"]]
    assert not (result["scores"] or {}).get("rounds")


@RECIPES
def test_task_is_told_once_of_test_losses_on_the_way_that_are_not_finite(tmp_path, name):
    (home,) = homes_for(model := nn.Linear(4, 1), tmp_path, name=name, rounds=6, training={"lr": 0.01})
    with home.config.open("a") as file:
        file.write("evaluate_every = 1\n")
    x = torch.randn(64, 4, generator=torch.Generator().manual_seed(0))
    y, steps = x.sum(1, keepdim=True), [0]

    def loss(outputs, labels):
        is_spoiled = not outputs.requires_grad and steps[-1] in (2, 3)
        return (outputs - labels).square().mean() / (not is_spoiled)

    p2pnode.fit(model, (x, y), loss, home.path, metric=lambda *_: 0.0, on_step=lambda step: steps.append(step.step))
    assert [one["code"] for one in json.loads(home.result.read_text())["findings"]].count("run.loss-not-finite") == 1


class Detector(nn.Linear):
    def forward(self, x):
        return super().forward(x) if self.training else [{"boxes": super().forward(x)}]


def fit_detector(tmp_path, name, test_value):
    """Its loss function has no loss to give in an evaluation."""
    nn.init.constant_((model := Detector(4, 1)).weight, 2.0)
    (home,) = homes_for(model, tmp_path, name=name, training={"lr": 0.01})
    x = torch.randn(64, 4, generator=torch.Generator().manual_seed(0))
    y = x.sum(1, keepdim=True)

    def loss(outputs, labels):
        return torch.tensor(torch.nan) if isinstance(outputs, list) else (outputs - labels).square().mean()

    return p2pnode.fit(model, (x, y), loss, home.path, test=(torch.full_like(x, test_value), y), metric=lambda *_: 0.5)


@RECIPES
def test_fit_succeeds_with_a_metric_and_nan_for_no_loss(tmp_path, name, caplog):
    fitted = fit_detector(tmp_path, name, 1.0)
    assert (fitted.accuracy, fitted.loss is None or math.isnan(fitted.loss)) == (0.5, True)
    assert "verdict.no-better" not in caplog.text


def test_nan_for_no_loss_does_not_excuse_outputs_that_are_not_finite(tmp_path):
    with raises("run.failed", RunFailed, match="test loss is nan"):
        fit_detector(tmp_path, "consensus", 3e38)


@RECIPES
def test_running_statistics_that_are_not_finite_fail_but_a_mask_does_not(tmp_path, name):
    model = nn.Sequential(nn.BatchNorm1d(4), nn.Linear(4, 1))
    model.register_buffer("mask", torch.tensor(-math.inf))
    Loop(model).run(homes_for(model, tmp_path / "sound", name=name)[0])
    loop = Loop(model)
    loop.model.register_forward_hook(lambda net, *_: (net[0].running_var.data.fill_(math.nan), None)[1])
    with raises("run.failed", RunFailed, match=r"not sound in 3 of 3 rounds: 0\.running_var had NaN"):
        loop.run(homes_for(model, tmp_path / "spoiled", name=name)[0])


@pytest.mark.parametrize(("wire", "least"), [("float32", 1e-3), ("bfloat16", 0.1), ("float16", 0.01), ("int8", 0.5)])
def test_rounding_on_the_wire_is_no_training_but_one_changed_weight_is(wire, least):
    recipe = build_recipe("trimmed", Committee(5, 1), wire=wire)
    vector = np.random.default_rng(0).standard_normal(40000, np.float32)
    initial = InitialModel(vector, recipe)
    for step in range(3):
        vector = from_wire(to_wire(vector, recipe.dtype, Slot(step))).copy()
    assert initial.matches(vector)
    vector[-1] += least
    assert not initial.matches(vector)
