import json
import math
import re
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest
import torch
from typer.testing import CliRunner

from benchmarks.app import app
from benchmarks.attacks import worst_cases
from benchmarks.headline.networks import ROOT
from benchmarks.quality import attacked, workloads
from benchmarks.quality.lockstep import attacked_model, attacked_score
from benchmarks.quality.results import Result, Results, Run
from p2pnode.errors import ConfigError
from tests.benchmarks.quality import own_words

WORKLOAD = f"{Path(__file__)}:two_rounds"

GRID = attacked.Grid(WORKLOAD, "trimmed", 1, rounds=2)


def two_rounds(data, seed, sites):
    return replace(own_words.workload(data, seed, sites), steps=20, lr=0.3)


@pytest.fixture
def trimmed_row(monkeypatch):
    monkeypatch.setattr(torch, "set_num_threads", lambda _: None)

    def run(*options):
        common = ["quality-under-attack", "--recipe=trimmed", "--json", "--data-dir=.", "--seed=2", "--attackers=1"]
        done = CliRunner().invoke(app, [*common, f"--workloads={WORKLOAD}", *options], catch_exceptions=False)
        return json.loads(done.stdout)

    return run


def test_rotation_keeps_the_words_of_single_sites(trimmed_row):
    row, unrotated = trimmed_row("--columns=calm"), trimmed_row("--columns=calm", "--rule=trimmed-mean")
    assert row["dsgd_calm"] > row["default_calm"] > unrotated["default_calm"] + 10


def test_worst_listed_attack_is_reported_and_recipes_share_no_results(trimmed_row, tmp_path):
    known = Results(file := tmp_path / "results.jsonl")
    for name, score in {"alone": 0, "pooled": 1, "default fang": 1}.items():
        known.add(GRID.run(name, 2), Result(score))
    known.add(replace(GRID, recipe="consensus").run("default last-layer=ipm=10", 2), Result(0))
    row = trimmed_row("--columns=undefended,default", "--attacks=fang,last-layer=ipm=10", f"--results={file}")
    assert row["default_under"] == "last-layer=ipm=10"
    assert row["default"] > row["undefended"] + 10


@pytest.mark.parametrize(
    "other",
    [
        {},
        {"rule": "trimmed-mean"},
        {"steps": 30},
        {"local_steps": 1},
        {"rule": None},
    ],
)
def test_result_serves_only_its_own_rule_and_length(trimmed_row, tmp_path, other):
    known = Results(file := tmp_path / "results.jsonl")
    known.add(GRID.run("default fang", 2)._replace(**other), Result(7))
    for score, name in enumerate(["alone", "pooled"]):
        known.add(GRID.run(name, 2), Result(score))
    assert (GRID in worst_cases.stored_grids(known)) == (not other)
    assert (trimmed_row("--columns=default", "--attacks=fang", f"--results={file}")["default"] == 700) == (not other)


def test_rule_rounds_and_local_steps_reach_the_training_and_the_file(trimmed_row, tmp_path):
    options = "--columns=default --attacks=sink --rule=trimmed-mean --rounds=3 --local-steps=1"
    trimmed_row(*options.split(), f"--results={tmp_path}/runs")
    work = replace(two_rounds(None, 2, 5), steps=3)
    model = attacked_model(
        work, 2, 1, ["sink"], weighs=False, own={}, recipe="trimmed", rule="trimmed-mean", local_steps=1
    )
    stored = Results(tmp_path / "runs").get(Run(WORKLOAD, 2, "trimmed, 1 of 5: default sink", "trimmed-mean", 3, 1))
    assert stored == Result(work.score(model), loss=work.test_loss(model))


@pytest.mark.long
def test_ruined_run_is_the_worst_case_and_hides_no_other(trimmed_row, monkeypatch, tmp_path):
    scores = {"alone": 0.4, "pooled": 0.9, "default huge": math.nan, "default sink": 0.5, "undefended huge": 0.1}

    def train(grid, name, data, seed):
        return Result(scores.get(name, 0.8) if grid.rounds == 2 else 0.8, loss=2.0)

    monkeypatch.setattr(attacked.Grid, "train", train)
    trimmed_row("--columns=default,absent,undefended", "--budget=12", "--search-rounds=1", f"--results={tmp_path}/runs")
    command = f"worst-cases --json --worst=2 --results={tmp_path}/runs"
    rows = [*map(json.loads, CliRunner().invoke(app, f"{command} --seed=2").stdout.splitlines())]
    shares = [(row["run"], round(row["gap_closed"])) for row in rows]
    assert shares.pop() == ("undefended huge", -60)
    assert shares == [("default huge", -1000), ("default sink", 20), ("absent", 80), ("alone", 0), ("pooled", 100)]
    assert (rows[1]["loss"], rows[1]["search"]) == (2.0, "budget 12, 1 rounds")
    with pytest.raises(ConfigError, match="no attacked run has all of the seeds 5"):
        CliRunner().invoke(app, command, catch_exceptions=False)


@pytest.mark.nightly
@pytest.mark.parametrize("recipe", attacked.NETWORKS)
def test_real_nodes_repeat_an_attacked_run(recipe):
    grid = attacked.Grid("long_adam", recipe, 1, rounds=10, local_steps=5)
    real, here = (grid.train(f"{network} low-rank", Path(), 2).loss for network in (attacked.REAL, "default"))
    assert abs(real - here) < 0.2 * abs(grid.train("default calm", Path(), 2).loss - here)


def test_attacker_that_trains_does_more_harm_than_one_that_opposes_the_mean(trimmed_row):
    row = trimmed_row("--columns=default", "--attacks=aimed=mean=-1+reach=100,ascent")
    assert row["default_under"] == "ascent"


def test_climber_is_worse_than_its_opposite(trimmed_row):
    up, down = (f"aimed=trained={sign}+rows=all+reach=100" for sign in (1, -1))
    assert trimmed_row("--columns=default", f"--attacks={down},{up}")["default_under"] == up


@pytest.mark.parametrize("attack", ["silent", "stale", "dissensus"])
def test_attack_that_needs_a_whole_node_is_refused(trimmed_row, attack):
    with pytest.raises(ConfigError, match="only computes one vector"):
        trimmed_row(f"--attacks={attack}")


@pytest.mark.parametrize(
    ("recipe", "attacks", "cause"),
    [
        ("trimmed", "fang,sizes-zero", "choose --recipe consensus"),
        ("consensus", "sizes-zero,fang", "joins the attack"),
        ("consensus", "fang,sizes-zero,sizes-huge", "joins the attack"),
    ],
)
def test_lie_that_would_do_nothing_is_refused(trimmed_row, recipe, attacks, cause):
    with pytest.raises(ConfigError, match=cause):
        trimmed_row(f"--recipe={recipe}", f"--attacks={attacks}")


@pytest.mark.long
def test_command_accepts_each_stored_attack_and_finds_its_runs(monkeypatch):
    stored = Results(ROOT / "benchmarks" / "measured" / "under-attack.jsonl", read_only=True)
    monkeypatch.setattr(torch, "set_num_threads", lambda _: None)
    monkeypatch.setattr(attacked, "Results", lambda _: stored)
    monkeypatch.setattr(attacked.training, "prepare", lambda *run: pytest.fail(f"it trains {run}"))
    name = re.compile(r"(?:(\w+), )?(\d) of \d: default (?!calm)(.+)")
    runs = [(run, *found.groups()) for run in stored if run.seed == 7 and (found := name.match(run.column))]
    assert any("sizes-" in attack for *_, attack in runs)
    for run, recipe, attackers, attack in runs:
        options = f"--workloads={run.workload} --rounds={run.steps // run.local_steps} --recipe={recipe or 'consensus'}"
        options += f" --attackers={attackers} --attacks={attack} --rule={run.rule}"
        command = f"quality-under-attack --json --data-dir=. --seed=5 --seed=6 --seed=7 --columns=default {options}"
        assert json.loads(CliRunner().invoke(app, command, catch_exceptions=False).stdout)["default_under"] == attack


@pytest.mark.long
@pytest.mark.parametrize("masks", [False, True])
def test_climber_does_far_less_harm_where_gradient_sizes_count(masks):
    loss = partial(attacked_score, replace(workloads.table(None, 0, 5), steps=250), 0, 1, ["climb"], masks=masks)
    assert 1.5 * loss(weighs=True) < loss(weighs=False, rule=None if masks else "huber-mean")


@pytest.mark.long
def test_sleeper_harms_only_the_plain_huber_mean():
    loss = partial(attacked_score, workloads.table(None, 0, 5), 0, 1, ["sleeper"], weighs=True)
    assert 1.5 * loss() < loss(rule="huber-mean")
