"""A script without a network, and the site's own models."""

import json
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
from p2pnode.loop import environment
from tests.loopback import PATIENCE_S
from tests.loops import EXACT, Loop, a_model, homes_for, results, started
from tests.raising import raises

pytestmark = pytest.mark.long


def classifier():
    torch.manual_seed(0)
    return nn.Linear(4, 2)


def train(home, *, flipped=False, steps=None):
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
    assert "better at home" in [one["kind"] for one in stored(home)["verdicts"]]

    monkeypatch.setenv(environment.HOME, str(home.path))
    for kind in ("tuned", "alone"):
        monkeypatch.setenv(environment.OWN_MODEL, kind)
        with pytest.raises(SystemExit, match="0"):
            train("another home", flipped=True)
    choice, codes = stored(home)["choice"], [one["code"] for one in stored(home)["findings"]]
    assert [(one["model"], one["steps"]) for one in choice["models"]] == [("alone", 32), ("joint", None), ("tuned", 8)]
    assert (choice["take"], home.model.read_bytes()) == ("alone", joint)
    assert "verdict.worse-than-alone" in codes
    assert "verdict.better-at-home" not in codes

    monkeypatch.delenv(environment.OWN_MODEL)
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


def test_own_model_needs_a_score(tmp_path, monkeypatch):
    [home] = homes_for(model := a_model(), tmp_path)
    Loop(model).run(home)
    monkeypatch.setenv(environment.HOME, str(home.path))
    monkeypatch.setenv(environment.OWN_MODEL, "alone")
    with raises("compare.no-test-data"):
        Loop(model).run(home)


def test_run_compares_once_and_never_repeats_the_end_of_the_script(tmp_path):
    [home] = homes_for(classifier(), tmp_path / "net", **EXACT)
    ends = tmp_path / "ends"
    code = f"from tests.p2pnode.loop.test_alone import train; train(None); open({str(ends)!r}, 'a').write('x')"
    for _ in range(2):
        command = [sys.executable, "-m", "p2pnode", "run", home.path, "--compare", "--", sys.executable, "-c", code]
        subprocess.run(command, check=True, cwd=Path(__file__).parents[3], timeout=PATIENCE_S)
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
