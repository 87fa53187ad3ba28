import json
import math

import pytest
import torch

import p2pnode
from p2pnode.errors import RunFailed
from tests.loops import Loop, a_model, homes_for, results, started
from tests.raising import raises

pytestmark = pytest.mark.long


def test_attaching_again_to_a_finished_run_keeps_its_report_and_its_failure(tmp_path):
    [home] = homes_for(model := a_model(), tmp_path)
    Loop(model).run(home).report(loss=0.5, accuracy=0.75, f1=0.25)
    network = Loop(model).run(home)
    result = network.result
    assert (result.loss, result.accuracy, result.metrics["f1"], result.verdicts) == (0.5, 0.75, 0.25, ())
    with pytest.raises(RunFailed):
        network.report(loss=math.nan)
    with raises("run.failed", RunFailed, match="loss is nan"):
        Loop(model).run(home)
    assert "loss is nan" in json.loads(home.result.read_text())["failure"]


@pytest.mark.parametrize("again", [{}, {"evaluate": lambda _: {"loss": 9.0, "accuracy": 0.1}}], ids=["plain", "scores"])
def test_attaching_again_keeps_scores_verdicts_and_samples(tmp_path, again):
    [home] = homes_for(model := a_model(), tmp_path)
    options = {"evaluate": lambda _: {"loss": 1.0, "accuracy": 0.5}, "data": torch.rand(20, 4)}
    Loop(model).run(home, **options).report(accuracy=0.75, f1=math.nan)
    before = json.loads(home.result.read_text())
    assert all(before[key] for key in ("scores", "verdicts", "samples"))
    Loop(model).run(home, **again)
    after = json.loads(home.result.read_text())
    assert {key for key in before if before[key] != after[key]} <= {"seconds", "phases", "peak_rss_mib"}


def test_attaching_again_keeps_the_failure_of_uncounted_steps(tmp_path):
    homes, loop = homes_for(model := a_model(), tmp_path, 2, rounds=1), Loop(model)
    peer = started(Loop(model).run, homes[1])
    with raises("run.failed", RunFailed, match="no step was counted"), p2pnode.attach(loop.model, None, homes[0].path):
        loop.train()
    results([peer])
    peer = started(Loop(model).run, homes[1])
    with raises("run.failed", RunFailed, match="no step was counted"):
        Loop(model).run(homes[0])
    results([peer])


def test_attaching_again_keeps_the_report_of_a_recipe_without_scores(tmp_path):
    [home] = homes_for(model := a_model(), tmp_path, name="dsgd")
    Loop(model).run(home, evaluate=lambda _: {"loss": 1.0}).report(loss=0.5)
    assert Loop(model).run(home, evaluate=lambda _: {"loss": 1.0}).result.loss == 0.5


def test_mended_evaluation_replaces_the_failure_that_it_had_caused(tmp_path):
    [home] = homes_for(model := a_model(), tmp_path)
    with pytest.raises(RunFailed):
        Loop(model).run(home, evaluate=lambda _: {"loss": math.nan})
    assert Loop(model).run(home, evaluate=lambda _: {"loss": 0.5}).result.loss == 0.5
