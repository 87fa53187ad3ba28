import json
import re
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest
import torch
from typer.testing import CliRunner

from benchmarks.app import app
from benchmarks.headline.networks import ROOT
from benchmarks.quality import attacked, workloads
from benchmarks.quality.lockstep import attacked_score
from benchmarks.quality.results import Result, Results, Run
from p2pnode.errors import ConfigError
from tests.benchmarks.quality import own_words

WORKLOAD = f"{Path(__file__)}:two_rounds"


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
    row = trimmed_row("--columns=calm")
    assert row["dsgd_calm"] > row["default_calm"] > row["former_calm"] + 10


def test_worst_listed_attack_is_reported_and_recipes_share_no_results(trimmed_row, tmp_path):
    known = Results(file := tmp_path / "results.jsonl")
    for name, score in {"alone": 0, "pooled": 1, "default fang": 1}.items():
        known.add(Run(WORKLOAD, 2, f"trimmed, 1 of 5: {name}"), Result(score))
    known.add(Run(WORKLOAD, 2, "1 of 5: default last-layer=ipm=10"), Result(0))
    row = trimmed_row("--columns=undefended,default", "--attacks=fang,last-layer=ipm=10", f"--results={file}")
    assert row["default_under"] == "last-layer=ipm=10"
    assert row["default"] > row["undefended"] + 10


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
    runs = [(run.workload, *found.groups()) for run in stored if run.seed == 7 and (found := name.match(run.column))]
    assert any("sizes-" in attack for *_, attack in runs)
    for workload, recipe, attackers, attack in runs:
        options = f"--workloads={workload} --recipe={recipe or 'consensus'} --attackers={attackers} --attacks={attack}"
        command = f"quality-under-attack --json --data-dir=. --seed=5 --seed=6 --seed=7 --columns=default {options}"
        assert json.loads(CliRunner().invoke(app, command, catch_exceptions=False).stdout)["default_under"] == attack


@pytest.mark.long
@pytest.mark.parametrize("masks", [False, True])
def test_climber_does_far_less_harm_where_gradient_sizes_count(masks):
    loss = partial(attacked_score, replace(workloads.table(None, 0, 5), steps=250), 0, 1, ["climb"], masks=masks)
    assert 1.5 * loss(weighs=True) < loss(weighs=not masks, rule=None if masks else attacked.FORMER_RULE)


@pytest.mark.long
def test_sleeper_harms_only_the_former_rule():
    loss = partial(attacked_score, workloads.table(None, 0, 5), 0, 1, ["sleeper"], weighs=True)
    assert 1.5 * loss() < loss(rule=attacked.FORMER_RULE)
