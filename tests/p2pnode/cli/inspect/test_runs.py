"""The command `runs`, and `--run` of other commands."""

import json

import pytest

from p2pnode.config.genesis import Genesis
from p2pnode.storage.homes import run_changes
from tests.loopback import found_network
from tests.old_homes import leave_files, variant


@pytest.fixture
def home(tmp_path):
    """With two finished runs, and the genesis of a third."""
    genesis, (home,) = found_network(tmp_path, 1)
    for seed in (1, 2):
        run_changes.take_up(home, variant(genesis, seed))
        leave_files(home, variant(genesis, seed))
        home.result.write_text(json.dumps({"accuracy": seed / 10, "comparison": {"measure": f"of run {seed}"}}))
    return home


def test_table_has_each_run_and_the_genesis_that_waits(home, call):
    lines = call("runs", home.path)[1].splitlines()
    assert [(line.split()[0], *line.split()[5:8]) for line in lines[1:3]] == [
        ("1", "6/6", "certified", "0.1000"),
        ("2*", "6/6", "certified", "0.2000"),
    ]
    assert "begins with the node's next start" in lines[-1]


@pytest.mark.long
@pytest.mark.parametrize(("run", "folder"), [(1, "runs/1"), (2, ".")])
def test_report_of_a_run_lies_with_its_result(home, call, run, folder):
    assert call("report", home.path, "--run", run)[0] == 0
    assert f"of run {run}" in (home.path / folder / "report.html").read_text()


@pytest.mark.long
@pytest.mark.parametrize(("line", "code"), [("report node0", 2), ("export node0 out", 1)])
def test_run_without_a_model_names_the_finished_ones(home, call, monkeypatch, line, code):
    monkeypatch.chdir(home.path.parent)
    run_changes.take_up(home, Genesis.load(home.genesis))
    ended, _, error = call(*line.split())
    assert (ended, "choose a finished run by --run 1 or --run 2" in error) == (code, True), error


@pytest.mark.long
@pytest.mark.parametrize(
    ("line", "reason"),
    [
        ("report node0", "its run has not begun. Remedy: choose --run 1 or --run 2"),
        ("report . --run 1", "--run: . is no home"),
        ("evaluate node0/model.safetensors --run 1", "is no home"),
        ("export node0 out --run 3", "--run 3: node0 has begun no such run"),
        ("runs node0 --delete 3", "Remedy: choose --delete 1 or --delete 2"),
        ("runs .", "name one of the homes in this folder"),
    ],
)
def test_wrong_choice_is_refused_with_a_remedy(home, call, monkeypatch, line, reason):
    monkeypatch.chdir(home.path.parent)
    code, _, error = call(*line.split())
    assert (code, reason in error) == (2, True), error


def test_running_node_keeps_its_runs(home, call):
    with home.lock():
        assert "runs this node; stop it first" in call("runs", home.path, "--delete", 1)[2]
    assert (home.runs / "1" / "model.safetensors").exists()
