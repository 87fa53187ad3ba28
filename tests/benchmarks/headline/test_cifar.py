"""The runs on CIFAR-10, in one process and on real nodes."""

import json

import pytest
import torch
from typer.testing import CliRunner

from benchmarks.app import app
from benchmarks.headline import cifar, resnet
from benchmarks.headline.workload import Setting
from benchmarks.quality.results import ROOT, Result, Results, Run
from p2pnode.errors import ConfigError

pytestmark = pytest.mark.long


def test_real_nodes_train_with_and_without_an_attack_and_no_run_is_repeated(monkeypatch, tmp_path):
    trained = []
    monkeypatch.setattr(Setting, "train", lambda *_: Result(0.5))
    monkeypatch.setattr(cifar, "on_real_nodes", lambda run, _: trained.append(run) or Result(0.7))
    command = f"cifar --data-dir {tmp_path} --results {tmp_path}/runs.jsonl --json"
    first, second = (CliRunner().invoke(app, command, catch_exceptions=False).stdout for _ in range(2))
    assert [(run.workload, run.column, run.rule) for run in trained] == [
        (cifar.LARGE, "none", "judged-huber-mean"),
        (cifar.LARGE, "sink", "judged-huber-mean"),
        (cifar.COOLED, "none", "judged-huber-mean"),
        (cifar.COOLED, "sink", "judged-huber-mean"),
    ]
    assert first == second
    assert [json.loads(line)["accuracy"] for line in first.splitlines()[-4:]] == pytest.approx([70] * 4)


def test_missing_run_is_named():
    with pytest.raises(ConfigError, match=r"lack a run of consensus, seed 1000, .*, with the rule judged-huber-mean"):
        list(cifar.rows(Results(None)))


def test_network_has_the_depth_of_its_name():
    model = resnet.resnet()
    layers = [one for one in model.modules() if getattr(one, "kernel_size", None) == (3, 3)] + [model[-1]]
    assert f"ResNet-{len(layers)}" == cifar.LARGE
    assert model(torch.zeros(2, 3, 32, 32)).shape == (2, 10)


def test_real_nodes_give_a_curve_that_ends_with_the_last_model(monkeypatch, tmp_path):
    monkeypatch.setattr(cifar, "SCORE_EVERY", 3)
    run = Run("small", 1, "huge", "judged-huber-mean", steps=60)
    result = cifar.on_real_nodes(run, tmp_path, f"{ROOT}/examples/own_cnn.py:task")
    assert [steps for steps, _ in result.curve] == [0, 30, 60]
    assert result.curve[-1][1] == result.score > result.curve[0][1]
    assert result.reached > 0.5


@pytest.mark.parametrize(("model", "cooldown"), [(cifar.LARGE, 0), (cifar.COOLED, cifar.COOLDOWN)])
def test_only_the_cooled_runs_have_a_cooldown_in_their_genesis(monkeypatch, tmp_path, model, cooldown):
    founded, require_complete = [], cifar.require_complete

    def note_genesis(result, home, updates):
        founded.append(json.loads(home.genesis.read_bytes()))
        require_complete(result, home, updates)

    monkeypatch.setattr(cifar, "require_complete", note_genesis)
    cifar.on_real_nodes(Run(model, 1, "none", "judged-huber-mean", steps=20), tmp_path, "digits")
    assert [genesis["training"].get("lr_cooldown", 0) for genesis in founded] == [cooldown]
