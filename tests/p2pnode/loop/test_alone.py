"""A script without a network, and the site's own models."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from torch import nn
from typer.testing import CliRunner

import p2pnode
from p2pnode.cli import app
from p2pnode.config.site.home import Home
from p2pnode.loop import environment
from p2pnode.node.final_weights.own_runs import own_runs_due
from tests.loopback import PATIENCE_S, found_network
from tests.loops import EXACT, Loop, a_model, homes_for, own_run, results, started
from tests.raising import raises

pytestmark = pytest.mark.long


def classifier():
    torch.manual_seed(0)
    return nn.Linear(4, 2)


def train(home, *, flipped=False, steps=None, after_step=lambda model: None):
    """One site that tells the sign of a number. With `flipped`, it contradicts its peers."""
    model, x = classifier(), torch.randn(400, 4, generator=torch.Generator().manual_seed(1))
    y, optimizer = ((x[:, 0] > 0) ^ flipped).long(), torch.optim.SGD(model.parameters(), 0.5)

    def evaluate(model):
        outputs = model(x[200:])
        right = (outputs.argmax(1) == y[200:]).float().mean()
        return {"loss": nn.functional.cross_entropy(outputs, y[200:]), "accuracy": right, "samples": 200}

    with p2pnode.attach(model, optimizer, home, steps=steps, evaluate=evaluate) as network:
        while not network.finished:
            optimizer.zero_grad()
            nn.functional.cross_entropy(model(x[:200]), y[:200]).backward()
            optimizer.step()
            after_step(model)
    return model, network


def run(*words):
    return CliRunner().invoke(app, [*map(str, words)])


def stored(home):
    return json.loads(home.result.read_text())


def test_script_without_a_network_trains_as_it_would_without_attach(tmp_path, monkeypatch, capsys):
    first = a_model()
    monkeypatch.setenv(environment.ALONE, "1")
    loop = Loop(first)
    with p2pnode.attach(loop.model, loop.optimizer, tmp_path, steps=23, evaluate=lambda _: {"loss": 2}) as network:
        while not network.finished:
            loop.train()
    network.report(accuracy=0.5)
    assert loop.vector.equal(Loop(first).train(23).vector)
    assert (network.global_step, network.result.loss, network.result.accuracy) == (23, 2, 0.5)
    assert "trained alone, without a network: 23 steps, loss 2" in capsys.readouterr().err
    assert not any(tmp_path.iterdir())


def test_site_that_contradicts_its_peers_is_told_so_and_wins_its_model_back(tmp_path, monkeypatch):
    homes = homes_for(classifier(), tmp_path / "net", nodes=3, rounds=8, **EXACT)
    results(started(train, home.path, flipped=home is homes[0]) for home in homes)
    home, joint = homes[0], homes[0].model.read_bytes()
    assert [stored(one)["choice"]["take"] for one in homes] == ["tuned", "joint", "joint"]
    assert len({"better at home", "worse than local"} & {one["kind"] for one in stored(home)["verdicts"]}) == 1

    for kind in ("tuned", "alone"):
        with own_run(home, kind), pytest.raises(SystemExit, match="0"):
            train("another home", flipped=True)
    choice, codes = stored(home)["choice"], [one["code"] for one in stored(home)["findings"]]
    assert [(one["model"], one["steps"]) for one in choice["models"]] == [("alone", 32), ("joint", None), ("tuned", 8)]
    assert (choice["take"], home.model.read_bytes()) == ("alone", joint)
    assert "verdict.worse-than-alone" in codes
    assert "verdict.better-at-home" not in codes

    monkeypatch.setenv(environment.ALONE, "1")
    out = tmp_path / "model.safetensors"
    assert run("export", home.path, out).exit_code == 0
    assert run("verify-model", out, "--genesis", home.genesis).exit_code == 0
    exported = json.loads(run("export", home.path, out, "--kept", "alone", "--json").stdout)
    assert (exported["own_model"], exported["contributions"], "certificate" in exported) == ("alone", None, False)
    assert load_file(out)["weight"].equal(train(None, flipped=True, steps=32)[0].weight)
    assert run("verify-model", out, "--genesis", home.genesis, "--certificate", home.model_certificate).exit_code

    home.alone.write_bytes(home.tuned.read_bytes())
    assert run("export", home.path, out, "--kept", "alone").exception.code == "home.model-damaged"
    assert run("report", home.path).exit_code == 0
    assert choice["summary"] in home.report.read_text()
    assert "alone.safetensors: it is damaged" in home.report.read_text()
    assert "alone.safetensors --run 1 --kept alone" in stored(home)["verdicts"][-1]["text"]


@pytest.mark.parametrize("evaluate", [None, lambda _: None])
def test_own_model_needs_a_score_and_leaves_the_earlier_one_without_it(tmp_path, evaluate):
    [home] = homes_for(model := a_model(), tmp_path)
    Loop(model).run(home, evaluate=lambda _: {"loss": 1})
    tuned = home.tuned.read_bytes()
    with own_run(home, "tuned"), raises("compare.no-test-data"):
        Loop(model).run(home, evaluate=evaluate)
    assert home.tuned.read_bytes() == tuned


def test_own_model_replaces_no_checkpoint_of_the_joint_training(tmp_path, monkeypatch):
    def in_home(model):
        torch.save(model.state_dict(), Path(os.environ[environment.HOME], "best.pt"))

    def elsewhere(model):
        torch.save(model.state_dict(), tmp_path / "best.pt")

    [home], save = homes_for(classifier(), tmp_path / "net"), torch.save
    monkeypatch.setenv(environment.HOME, str(home.path))
    train(None, after_step=lambda model: (in_home(model), elsewhere(model)))
    joint = {file: file.read_bytes() for file in tmp_path.rglob("best.pt")}
    with own_run(home, "alone"), raises("compare.script-overwrites"):
        train(None, after_step=elsewhere)
    with own_run(home, "alone"), pytest.raises(SystemExit, match="0"):
        train(None, after_step=in_home)
    assert {file: file.read_bytes() for file in tmp_path.rglob("best.pt")} == joint
    assert torch.save is save


def test_comparison_fails_if_the_script_has_trained_nothing(tmp_path):
    [home] = homes_for(classifier(), tmp_path)
    train(home.path)
    with raises("compare.script-resumes"):
        list(own_runs_due(home))


def test_training_loss_after_the_last_step_is_no_check_of_the_model(tmp_path):
    [home] = homes_for(model := a_model(), tmp_path)
    Loop(model).run(home).report(train_loss=0.1)
    assert ([one["kind"] for one in stored(home)["verdicts"]], stored(home)["metrics"]) == (["not checked"], {})


def test_run_compares_once_and_never_repeats_the_end_of_the_script(tmp_path):
    [home] = homes_for(classifier(), tmp_path / "net", **EXACT)
    ends = tmp_path / "ends"
    code = f"from tests.p2pnode.loop.test_alone import train; train(None); open({str(ends)!r}, 'a').write('x')"
    command = [sys.executable, "-m", "p2pnode", "run", home.path, "--compare", "--", sys.executable, "-c", code]
    for lost in ([home.tuned, home.model], [home.kept / "3.safetensors"], []):
        subprocess.run(command, check=True, cwd=Path(__file__).parents[3], timeout=PATIENCE_S)
        assert (home.tuned.exists(), home.model.exists()) == (True, True)
        for file in lost:
            file.unlink()
    assert ends.read_text() == "x"
    assert [one["model"] for one in stored(home)["choice"]["models"]] == ["alone", "joint", "tuned"]


def test_fit_tunes_a_copy_by_default_and_trains_alone_on_request(tmp_path):
    [home] = homes_for(classifier(), tmp_path, rounds=32)
    x = torch.randn(400, 4, generator=torch.Generator().manual_seed(1))
    train_set, test_set = ((part, (part[:, 0] > 0).long()) for part in x.split(200))
    for settings, alone, steps in (("", [], 8), ("compare = true\n", ["alone"], 32)):
        home.config.write_text(settings + home.config.read_text())
        model = p2pnode.fit(classifier(), train_set, nn.functional.cross_entropy, home.path, test=test_set).model
        models = {one["model"]: one for one in stored(home)["choice"]["models"]}
        assert (list(models), models["tuned"]["steps"]) == ([*alone, "joint", "tuned"], steps)
        assert models["joint"]["score"] == pytest.approx(stored(home)["accuracy"])
        assert load_file(home.model)["weight"].equal(model.weight)
        assert not load_file(home.tuned)["weight"].equal(model.weight)


def test_script_with_fit_compares_in_one_start_and_never_joins_when_it_should_be_alone(tmp_path, monkeypatch):
    def fit(folder):
        p2pnode.fit(classifier(), train_set, nn.functional.cross_entropy, folder, test=test_set)

    [home], starts = homes_for(classifier(), tmp_path), 0
    train_set, test_set = ((part, (part[:, 0] > 0).long()) for part in torch.randn(400, 4).split(200))
    with monkeypatch.context() as patch, raises("fit.not-alone"):
        patch.setenv(environment.ALONE, "1")
        fit(home.path)
    fit(home.path)
    assert "--compare -- python SCRIPT` trains alone" in home.log.read_text()
    for kind in own_runs_due(home):
        starts += 1
        with own_run(home, kind), pytest.raises(SystemExit, match="0"):
            fit(os.environ[environment.HOME])
    assert (starts, [one["model"] for one in stored(home)["choice"]["models"]]) == (1, ["alone", "joint", "tuned"])


@pytest.mark.nightly
def test_own_models_of_a_private_table_have_their_true_steps_and_do_not_pass_as_private(tmp_path, forks):
    for name in "ab":
        rows = (f"{x:.3f},{int(x + noise > 0)}" for x, noise in torch.randn(300, 2).tolist())
        (tmp_path / f"{name}.csv").write_text("\n".join(["x,y", *rows]))
    with forks.within(tmp_path) as start:
        tables = "--table", "a.csv", "--table", "b.csv", "--target", "y"
        start("testnet", *tables, "--f", 0, "--privacy", 8, "--steps", 4, "--out", "net").ends()
    home = Home(tmp_path / "net" / "node0")
    steps = {one["model"]: one["steps"] for one in stored(home)["choice"]["models"]}
    assert steps["alone"] == pytest.approx(4 * steps["tuned"], rel=0.1)
    assert run("report", home.path).exit_code == 0
    assert "The privacy budget covers neither" in home.report.read_text()


@pytest.mark.nightly
def test_finished_task_compares_before_it_stays(tmp_path, forks):
    _, [home] = found_network(tmp_path / "net", 1, steps=2)
    with forks.within(tmp_path) as start:
        start("run", home.path).ends()
        start("run", home.path, "--stay", "--compare").wait_for("node stays")
    assert "alone" in [one["model"] for one in stored(home)["choice"]["models"]]
