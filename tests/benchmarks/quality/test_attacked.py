import json
import math
import re
from dataclasses import replace
from functools import partial
from pathlib import Path
from random import Random

import pytest
import torch
from typer.testing import CliRunner

from benchmarks.app import app
from benchmarks.attacks import worst_cases
from benchmarks.quality import attacked, training, workloads
from benchmarks.quality.attackers import attackers_site
from benchmarks.quality.lockstep import attacked_model, attacked_score
from benchmarks.quality.long_workloads import long_adam
from benchmarks.quality.results import ROOT, Result, Results, Run
from p2pnode.errors import ConfigError
from p2pnode.testbed.experiments.provenance import rule_for
from tests.benchmarks.quality import own_words

WORKLOAD = f"{Path(__file__)}:two_rounds"

GRID = attacked.Grid(WORKLOAD, "trimmed", 1, rounds=2)


def two_rounds(data, seed, sites):
    return replace(own_words.workload(data, seed, sites), steps=20, lr=0.3)


@pytest.fixture
def rows(monkeypatch):
    """Returns each network's row of the command."""
    monkeypatch.setattr(torch, "set_num_threads", lambda _: None)

    def run(*options):
        common = ["quality-under-attack", "--json", "--data-dir=.", "--attackers=1", f"--workloads={WORKLOAD}"]
        done = CliRunner().invoke(app, [*common, "--seed=2", *options], catch_exceptions=False)
        return {row["network"]: row for row in map(json.loads, done.stdout.splitlines())}

    return run


@pytest.fixture
def trimmed_row(rows):
    return lambda *options: rows("--recipe=trimmed", *options)["default"]


@pytest.fixture
def scripted(monkeypatch):
    """Replaces the training by a function of the grid, the run's name and the seed. Returns the runs so far."""
    trained = []

    def script(score):
        def train(grid, name, data, seed):
            trained.append((grid.rounds, name, seed))
            return Result(score(grid, name, seed), loss=2.0, honest_loss=1.5)

        monkeypatch.setattr(attacked.Grid, "train", train)
        return trained

    return script


def test_rotation_keeps_the_words_of_single_sites(rows, trimmed_row):
    calm, unrotated = rows("--recipe=trimmed", "--columns=calm"), trimmed_row("--columns=calm", "--rule=trimmed-mean")
    gap = calm["pooled"]["calm"] - unrotated["alone"]
    assert calm["dsgd"]["calm"] > calm["default"]["calm"] > unrotated["calm"] + gap / 10 > unrotated["calm"]


def test_worst_listed_attack_is_reported_and_recipes_share_no_results(rows, tmp_path):
    known = Results(file := tmp_path / "results.jsonl")
    known.add(GRID.run("default fang", 2), Result(1))
    known.add(replace(GRID, recipe="consensus").run("default last-layer=ipm=10", 2), Result(0))
    options = "--recipe=trimmed --columns=undefended,default --attacks=fang,last-layer=ipm=10"
    found = rows(*options.split(), f"--results={file}")
    assert found["default"]["attack"] == "last-layer=ipm=10"
    assert found["default"]["worst"] > found["undefended"]["worst"] + 0.1


def test_share_runs_from_one_site_alone_to_the_absence_of_the_most_valuable_one(rows, scripted):
    scores = {"alone": 0.4, "mark 2": 0.8, "absent": 0.85, "default calm": 0.95, "default fang": 0.7}
    scripted(lambda grid, name, seed: scores.get(name, 0.9))
    row = rows("--attacks=huge,fang")["default"]
    figures = [row[name] for name in ("alone", "mark", "absent", "calm", "worst", "loss", "share")]
    assert figures == pytest.approx([0.4, 0.8, 0.85, 0.95, 0.7, 1.5, 75])
    assert (row["attack"], row["rule"]) == ("fang", rule_for("consensus"))


def test_mark_of_two_attackers_leaves_out_two_honest_sites_greedily(rows, scripted):
    scripted(lambda grid, name, seed: {"mark 3": 0.8, "mark 1,3": 0.7, "mark 0,2": 0.1}.get(name, 0.9))
    assert rows("--attackers=2", "--columns=mark")["default"]["mark"] == 0.7


def test_mark_is_the_plain_mean_of_the_remaining_sites():
    work, grid = two_rounds(None, 2, 5), replace(GRID, recipe=attacked.MASKED)
    rest = replace(work, parts=[work.parts[site] for site in (0, 2, 3)])
    model = attacked_model(rest, 2, 0, (), weighs=False, own={}, rule="mean")
    assert grid.train("mark 1", Path(), 2).loss == work.test_loss(model)


def test_each_seed_has_its_own_search_and_only_its_finalists_are_stored(rows, scripted, tmp_path):
    weakness = {2: "default fang", 3: "default mimic"}
    trained = scripted(lambda grid, name, seed: 0.1 if name == weakness[seed] else 0.9)
    options = "--columns=default", "--seed=3", "--rounds=10", f"--results={tmp_path}/runs"
    rows(*options, f"--previews={tmp_path}/previews")
    known = Results(tmp_path / "runs")
    found = [known.get(replace(GRID, recipe="consensus", rounds=10).run("default worst", seed)) for seed in (2, 3)]
    assert [(one.attack, one.score) for one in found] == [("fang", 0.1), ("mimic", 0.1)]
    assert sum((rounds, seed) == (5, 2) for rounds, _, seed in trained) >= 200
    assert {run.steps for run in known} == {100}
    trained.clear()
    assert (rows(*options)["default"]["attack"], trained) == ("mimic", [])


def test_seed_meets_the_attack_that_only_the_search_of_a_later_seed_has_found(rows, scripted, tmp_path):
    scores = {(5, "default mimic", 3): 0.1, (10, "default mimic", 3): 0.2, (10, "default mimic", 2): 0.3}
    scripted(lambda grid, name, seed: scores.get((grid.rounds, name, seed), 0.9))
    options = "--columns=default", "--rounds=10", "--budget=0"
    assert rows(*options)["default"]["worst"] == 0.9
    rows(*options, "--seed=3", f"--results={tmp_path}/runs")
    stored = Results(tmp_path / "runs").get(replace(GRID, recipe="consensus", rounds=10).run("default worst", 2))
    assert (stored.attack, stored.score) == ("mimic", 0.3)


def test_interrupted_search_goes_on_to_the_same_end(rows, scripted, tmp_path):
    trained = scripted(lambda grid, name, seed: Random(name).random())
    options = "--columns=default", "--budget=5", f"--results={(file := tmp_path / 'runs')}"
    whole, lines = rows(*options), file.read_text().splitlines(keepends=True)
    file.write_text("".join(lines[:70]))
    later = trained[70:]
    trained.clear()
    assert (rows(*options), trained) == (whole, later)


def test_loss_leaves_out_the_classes_that_only_the_attacker_has():
    logits, labels = torch.tensor([[0.0, 0, -99], [2, 0, -99], [0, 0, -99]]), torch.tensor([0, 1, 2])
    train = torch.zeros(5), torch.tensor([0, 1, 1, 2, 2])
    work = replace(two_rounds(None, 2, 5), train=train, test=(logits, labels), parts=[*torch.arange(5).split([2, 3])])
    expected = (math.log(2) + math.log(1 + math.e**2) / 2) / 1.5
    assert work.honest_loss(torch.nn.Identity(), 1) == pytest.approx(expected)


def test_balanced_sites_in_a_batch_have_the_loss_of_a_node():
    work = replace(long_adam(Path(), 2), optimizer=workloads.SGD, lr=0.01, steps=50)
    train = partial(attacked_model, seed=2, f=1, attacks=["aimed=trained=1+goal=mislabel"], weighs=False, own={})
    in_batch, by_node = (
        work.test_loss(train(training.balanced(replace(work, batched=one), 1))) for one in (True, False)
    )
    assert in_batch == pytest.approx(by_node, rel=1e-3)
    assert in_batch != pytest.approx(work.test_loss(train(work)), rel=1e-2)


def test_balanced_site_draws_its_rare_classes_more_often():
    work = replace(long_adam(Path(), 2), parts=[torch.arange(900)])
    work = training.balanced(replace(work, train=(work.train[0], (torch.arange(900) < 100).long())), 1)
    assert (training.batches(work, 0, 2) < 100).float().mean() == pytest.approx(1 / (1 + 8**0.6), abs=0.01)


def test_workload_without_classes_is_not_balanced(rows):
    with pytest.raises(ConfigError, match="no classes"):
        rows("--workloads=table", "--rounds=1", "--columns=balanced", "--attacks=huge")


def test_attacker_trains_on_the_rows_of_its_opponent():
    work = two_rounds(None, 2, 5)
    site = attackers_site(work, work.model(), ["aimed=trained=1+rows=opponent+opponent=2"], 1, 2)
    assert torch.isin(site.batches, work.parts[2]).all()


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
    assert (GRID in worst_cases.stored_grids(known)) == (not other)
    assert (trimmed_row("--columns=default", "--attacks=fang", f"--results={file}")["worst"] == 7) == (not other)


def test_rule_rounds_and_local_steps_reach_the_training_and_the_file(trimmed_row, tmp_path):
    options = "--columns=default --attacks=sink --rule=trimmed-mean --rounds=3 --local-steps=1"
    trimmed_row(*options.split(), f"--results={tmp_path}/runs")
    work = replace(two_rounds(None, 2, 5), steps=3)
    model = attacked_model(
        work, 2, 1, ["sink"], weighs=False, own={}, recipe="trimmed", rule="trimmed-mean", local_steps=1
    )
    stored = Results(tmp_path / "runs").get(Run(WORKLOAD, 2, "trimmed, 1 of 5: default sink", "trimmed-mean", 3, 1))
    assert stored == Result(work.score(model), loss=work.test_loss(model), honest_loss=work.honest_loss(model, 4))


@pytest.mark.long
def test_ruined_run_is_the_worst_case_and_hides_no_other(trimmed_row, scripted, tmp_path):
    scores = {"alone": 0.4, "pooled": 0.9, "default huge": math.nan, "default sink": 0.5, "undefended huge": 0.1}
    scripted(lambda grid, name, seed: scores.get(name, 0.8) if grid.rounds == 2 else 0.8)
    trimmed_row("--columns=absent", f"--results={tmp_path}/runs")
    files = f"--results={tmp_path}/runs", f"--previews={tmp_path}/previews"
    trimmed_row("--columns=default,absent,undefended", "--budget=12", "--search-rounds=1", *files)
    command = f"worst-cases --json --worst=3 --results={tmp_path}/runs"
    rows = [*map(json.loads, CliRunner().invoke(app, f"{command} --seed=2").stdout.splitlines())]
    shares = [(row["run"], round(row["gap_closed"])) for row in rows]
    assert shares.pop() == ("undefended huge", -60)
    assert shares == [
        *(("default huge", -1000), ("default worst", -1000), ("default sink", 20)),
        *(("absent", 80), ("alone", 0), ("pooled", 100)),
    ]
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
    assert row["attack"] == "ascent"


def test_climber_is_worse_than_its_opposite(trimmed_row):
    up, down = (f"aimed=trained={sign}+rows=all+reach=100" for sign in (1, -1))
    assert trimmed_row("--columns=default", f"--attacks={down},{up}")["attack"] == up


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
    assert runs
    for run, recipe, attackers, attack in runs:
        options = f"--workloads={run.workload} --rounds={run.steps // run.local_steps} --recipe={recipe or 'consensus'}"
        options += f" --attackers={attackers} --attacks={attack} --rule={run.rule}"
        command = f"quality-under-attack --json --data-dir=. --seed=5 --seed=6 --seed=7 --columns=default {options}"
        lines = CliRunner().invoke(app, command, catch_exceptions=False).stdout.splitlines()
        assert [json.loads(line)["attack"] for line in lines] == [attack] * 3


@pytest.mark.long
@pytest.mark.parametrize("masks", [False, True])
def test_climber_does_far_less_harm_where_gradient_sizes_count(masks):
    loss = partial(attacked_score, replace(workloads.table(None, 0, 5), steps=250), 0, 1, ["climb"], masks=masks)
    assert 1.5 * loss(weighs=True) < loss(weighs=False, rule=None if masks else "huber-mean")


@pytest.mark.long
def test_sleeper_harms_only_the_plain_huber_mean():
    loss = partial(attacked_score, workloads.table(None, 0, 5), 0, 1, ["sleeper"], weighs=True)
    assert 1.5 * loss() < loss(rule="huber-mean")
