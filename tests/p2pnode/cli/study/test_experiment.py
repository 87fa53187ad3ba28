import json
from functools import partial

import pytest

from p2pnode.testbed.experiments import engine
from tests import trials
from tests.quotations import assert_quoted

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("warm")]


@pytest.fixture
def learned(monkeypatch):
    conduct = engine.run_trials
    monkeypatch.setattr(engine, "run_trials", partial(conduct, perform=trials.learned))


def test_experiment_writes_plots_and_prints_a_table_or_json(call, learned, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "x.toml").write_text(trials.RULES.replace("[1, 2]", "[1]").replace("trimmed-mean", "krum"))
    code, out, err = call("experiment", "x.toml", "--workers", 2)
    assert code == 0, err
    for part in ("rules", "krum", "sign-flip", "reference: recipe dsgd", "results.jsonl", "heatmap.png"):
        assert part in out
    assert_quoted("docs/attack/experiments.md", "monna", out, r"recipe|trimmed|monna|dsgd")
    assert {path.name for path in (tmp_path / "runs" / "rules").iterdir()} == {
        "results.jsonl", "heatmap.png", "curves.png",
    }  # fmt: skip
    code, out, _ = call("experiment", "x.toml", "--json")
    result = json.loads(out)
    assert (code, result["name"], result["trials"], result["failed"], len(result["cells"])) == (0, "rules", 7, 0, 7)
    assert result["plots"] == ["runs/rules/heatmap.png", "runs/rules/curves.png"]


@pytest.mark.nightly
def test_worst_attack_is_printed_as_an_option_that_gives_the_same_score(call, monkeypatch, tmp_path):
    monkeypatch.setattr("p2pnode.testbed.attacks.aiming.worst.ON_VECTORS", ("alie", "false-labels", "nan"))
    settings = 'name = "x"\n[base]\nnodes = 5\nbyzantine = 1\nsteps = 2\nattack = "{}"\n'
    (tmp_path / "x.toml").write_text(settings.format("worst") + "[search]\nbudget = 12\nseeds = [5]")
    command = "experiment", tmp_path / "x.toml", "--out", tmp_path / "out", "--workers=1"
    code, out, err = call(*command)
    assert (code, "attacks so far" in err) == (0, True), err
    worst = json.loads(call(*command, "--json")[1])["worst_attacks"][0]["finalists"][0]
    assert f"accuracy {100 * worst['value']:.1f} %, reached 100.0 %  --attack {worst['attack']}\n" in out
    (tmp_path / "x.toml").write_text(settings.format(worst["attack"]))
    replayed = call("experiment", tmp_path / "x.toml", "--out", tmp_path / "again", "--json")[1]
    assert json.loads(replayed)["cells"][0]["mean"]["mean"] == worst["value"]


def test_engine_server_stores_its_trials_apart_and_real_networks_refuse_a_server(call, tmp_path):
    (file := tmp_path / "x.toml").write_text('name = "x"\n[base]\nnodes = 5\nsteps = 2\n')
    for engine_name, trials_so_far in (("local", 1), ("server", 2)):
        code, out, err = call("experiment", file, "--engine", engine_name, "--out", tmp_path / "out", "--json")
        assert (code, "one trusted server" in json.loads(out)["setting"]) == (0, engine_name == "server"), err
        assert len((tmp_path / "out" / "results.jsonl").read_text().splitlines()) == trials_so_far
    file.write_text(file.read_text() + "server = true\n")
    code, _, err = call("experiment", file, "--engine", "testnet", "--out", tmp_path / "out")
    assert (code, "a real network has no server" in err) == (2, True), err


def test_failed_trial_sets_the_exit_code(call, monkeypatch, tmp_path):
    (tmp_path / "x.toml").write_text(trials.RULES)
    monkeypatch.setattr(engine, "run_trials", partial(engine.run_trials, perform=trials.failing))
    code, out, _ = call("experiment", tmp_path / "x.toml", "--out", tmp_path / "out")
    assert code == 1
    assert "rule median, attack sign-flip, seed 1: ValueError: lost the way" in out


def test_interrupted_experiment_explains_how_to_continue(call, monkeypatch, tmp_path):
    (tmp_path / "x.toml").write_text(trials.RULES)

    def interrupted(*_):
        raise KeyboardInterrupt

    monkeypatch.setattr(engine, "run_trials", interrupted)
    code, out, err = call("experiment", tmp_path / "x.toml", "--out", tmp_path / "out")
    assert (code, out) == (130, "")
    assert "interrupted" in err
    assert "The same command continues" in err


@pytest.mark.parametrize(
    ("arguments", "wanted"),
    [
        (["experiment", "gone.toml"], ["gone.toml: No such file", "name an experiment file"]),
        (["experiment", "x.toml", "--engine", "spark"], ["--engine spark", "local, ray"]),
    ],
)
def test_invalid_experiment_is_rejected(rejected, monkeypatch, tmp_path, arguments, wanted):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "x.toml").write_text(trials.RULES)
    err = rejected(*arguments)
    for part in [*wanted, "Remedy: "]:
        assert part in err
    assert not (tmp_path / "runs").exists()


def test_conflict_in_the_file_keeps_its_code(call, tmp_path):
    file = tmp_path / "conflict.toml"
    file.write_text('name = "x"\n[base]\ndelta = 1e-6\n', encoding="utf-8")
    code, out, _ = call("experiment", file, "--out", tmp_path / "out", "--json")
    (found,) = json.loads(out)["findings"]
    assert (code, found["code"]) == (2, "conflict.delta.privacy")
    assert found["text"] == f"{file}: delta 1e-06: there is no privacy"
    assert found["remedy"] == "add privacy EPSILON, or leave delta out"
