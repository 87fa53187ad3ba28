"""Tests which runs a sweep selects, their sum, and the rejection of invalid choices."""

import json
import shlex
import time
from dataclasses import replace

import pytest
from typer.testing import CliRunner

from p2pnode import cli
from p2pnode.errors import ConfigError
from p2pnode.testbed.simulation import sweep as sweeping
from p2pnode.testbed.simulation.scenario import training_settings
from p2pnode.testbed.simulation.schedules import SCHEDULES
from p2pnode.testbed.simulation.sweep import (
    ATTACKS_IN_TURN,
    FailedRun,
    ProgressTracker,
    Sweep,
    SweepTotals,
    draw,
    run_all,
    run_one,
    summary,
)
from tests.scenarios import sweep

pytestmark = pytest.mark.long


BEYOND = Sweep(4, 2, 1, "reliable", ATTACKS_IN_TURN, tuple(SCHEDULES), 2, beyond_the_bound=True)
"""Some of these runs break a guarantee."""


def nothing(tally):
    pass


# Selection of runs.


def test_seeds_cycle_through_every_attack_and_schedule():
    seeds = range(len(ATTACKS_IN_TURN) * len(SCHEDULES))
    plans = [BEYOND.scenario(seed) for seed in seeds]
    assert [plan.attacks for plan in plans[: len(ATTACKS_IN_TURN)]] == list(ATTACKS_IN_TURN)
    assert {plan.schedule for plan in plans[: len(ATTACKS_IN_TURN)]} == {next(iter(SCHEDULES))}
    assert len({(plan.attacks, plan.schedule) for plan in plans}) == len(plans)
    assert BEYOND.scenario(len(plans)) == plans[0]


def test_sweep_without_byzantine_nodes_has_no_attack():
    assert replace(BEYOND, byzantine=0).scenario(5).attacks == ()


def test_default_attacks_are_valid_and_distinct():
    from p2pnode.testbed.attacks.registry import ATTACKS

    assert {name for attacks in ATTACKS_IN_TURN for name in attacks} <= {*ATTACKS, "twins"}
    assert len(set(ATTACKS_IN_TURN)) == len(ATTACKS_IN_TURN)


# Results.


def test_tallies_add_up():
    one = SweepTotals(1, [], 10, 20, 30, 40, 50, 1.5, 0, [0.9], b"a")
    other = SweepTotals(2, [FailedRun(7, "found", "command")], 1, 2, 3, 4, 5, 0.25, 1, [0.8], b"bc")
    one.add(other)
    assert one == SweepTotals(3, [FailedRun(7, "found", "command")], 11, 22, 33, 44, 55, 1.75, 1, [0.9, 0.8], b"abc")


def test_accuracies_cover_all_honest_models():
    tally = SweepTotals(accuracies=[0.5, 0.75])
    tally.add(SweepTotals(accuracies=[1.0]))
    assert (tally.accuracy_min, tally.accuracy_mean) == (0.5, 0.75)
    assert (SweepTotals().accuracy_min, SweepTotals().accuracy_mean) == (None, None)


def test_trace_digest_covers_all_traces_in_order():
    assert SweepTotals(digests=b"ab").trace_digest == SweepTotals(digests=b"ab").trace_digest
    assert len({SweepTotals(digests=digests).trace_digest for digests in (b"ab", b"ba", b"a", b"")}) == 4


def test_tally_of_one_run():
    tally = run_one(sweep("reliable", ("silent",)), 0)
    assert (tally.runs, tally.broken, tally.convicted, tally.accuracy_min) == (1, [], 0, None)
    assert 0 < tally.messages < tally.quiet_messages
    assert 0 < tally.sent_bytes < tally.quiet_bytes
    assert tally.deliveries > tally.messages
    assert tally.virtual_seconds >= 30
    assert len(tally.digests) == 16


def test_sweep_adds_up_all_runs_and_reports_progress():
    seeds, told = range(3, 8), []
    total = run_all(BEYOND, seeds, lambda tally: told.append(tally.runs))
    expected = SweepTotals()
    for seed in seeds:
        expected.add(run_one(BEYOND, seed))
    assert total == expected
    assert told == [1, 2, 3, 4, 5]


def test_worker_processes_give_the_same_results_in_order(monkeypatch, warm):
    seeds, told = range(40, 51), []
    here = SweepTotals()
    for seed in seeds:
        here.add(run_one(BEYOND, seed))
    monkeypatch.setattr(sweeping, "_CHUNK", 2)
    monkeypatch.setattr(sweeping, "usable_cores", lambda: 2)
    there = run_all(BEYOND, seeds, lambda tally: told.append(tally.runs))
    there.virtual_seconds = pytest.approx(there.virtual_seconds)  # summed in another order
    assert there == here
    assert there.trace_digest == here.trace_digest
    assert len({one.seed for one in here.broken}) > 1
    assert [one.seed for one in there.broken] == sorted(one.seed for one in there.broken)
    assert told == [*range(2, 11, 2), 11]


# Repeating a run.


def again(command):
    """The command's JSON output, through the command line."""
    name, *arguments = shlex.split(command)
    assert name == "p2pnode"
    told = CliRunner().invoke(cli.app, [*arguments, "--json"])
    return json.loads(told.stdout)


def test_command_of_a_broken_run_repeats_it():
    broken = run_all(BEYOND, range(20), nothing).broken
    assert len(broken) >= 2
    for one in broken:
        told = again(one.command)
        assert told["trace_digest"] == run_one(BEYOND, one.seed).trace_digest
        assert [(found["seed"], found["found"]) for found in told["broken"]] == [(one.seed, one.found)]
        assert told["broken"][0]["replay"] == one.command


@pytest.mark.parametrize(
    "plan",
    [
        sweep("trimmed", ("alie", "equivocate"), "crash", nodes=7, steps=3, broadcast="plain", sub_rounds=2),
        sweep(
            "trimmed", ("twins",), "newest-first", nodes=7, steps=1, sub_rounds=2, rule="median", real_signatures=True
        ),
        sweep(
            "dsgd",
            nodes=3,
            f=0,
            steps=2,
            train=training_settings("digits", "dsgd", 2, alpha=1.5, local_batch=8, momentum=0.5, lr=0.3),
        ),
    ],
)
def test_command_of_any_run_repeats_every_choice(plan):
    seed = 17
    assert again(plan.scenario(seed).command(seed))["trace_digest"] == run_one(plan.checked(), seed).trace_digest


def test_diagram_ends_with_the_violation():
    seed = run_all(BEYOND, range(20), nothing).broken[0]
    drawn = draw(BEYOND, seed.seed).splitlines()
    assert drawn[0].split() == ["time", "n0", "n1", "n2", "n3"]
    assert drawn[-1] == seed.found
    assert 2 < len(drawn) <= sweeping.DIAGRAM_DELIVERIES + 2


def test_diagram_of_a_correct_run_says_so():
    drawn = draw(sweep("reliable"), 0).splitlines()
    assert drawn[-1] == "every guarantee held"
    assert len(drawn) > 20


# Invalid choices.


@pytest.mark.parametrize(
    ("wrong", "wanted"),
    [
        ({"schedules": ("crsh",)}, ["schedule = 'crsh'", "choose one of all, random, newest-first"]),
        ({"attacks": (("silnt",),)}, ["attack = 'silnt'", "did you mean 'silent'?", "alie", "twins", "all"]),
        ({"attacks": (("twins", "twin"),)}, ["attack = 'twin'", "or twins"]),
        ({"recipe": "trimed"}, ["recipe = 'trimed'", "did you mean 'trimmed'?"]),
        ({"recipe": "trimmed", "broadcast": "gossip"}, ["broadcast = 'gossip'", "signed-echo"]),
        ({"byzantine": 2}, ["byzantine = 2", "f=1", "choose fewer, or raise f, or add --beyond-the-bound"]),
        ({"byzantine": 4, "f": 4}, ["byzantine = 4", "one at least is honest", "choose fewer"]),
        ({"f": 4}, ["f = 4", "of 4 nodes", "choose a smaller f"]),
        ({"nodes": 2000}, ["nodes = 2000", "at most 1024"]),
        ({"nodes": 3}, ["f = 1", "n ≥ 3f+1", "use n ≥ 4 nodes", "f=0", "--beyond-the-bound"]),
        ({"recipe": "signed-echo", "nodes": 3}, ["signed-echo broadcast needs n ≥ 3f+1"]),
        ({"recipe": "plain", "nodes": 3, "byzantine": 2, "f": 3}, ["f = 3"]),
        ({"recipe": "trimmed"}, ["n ≥ 4f+1", "use n ≥ 5 nodes", "choose f=0"]),
        ({"recipe": "trimmed", "nodes": 5, "sub_rounds": 0}, ["sub-rounds = 0", "from 1 to 64"]),
        ({"recipe": "trimmed", "nodes": 5, "sub_rounds": 65}, ["sub-rounds = 65", "from 1 to 64"]),
        ({"rule": "median"}, ["--rule: a single broadcast", "leave it out, or choose a recipe"]),
        ({"broadcast": "plain"}, ["--broadcast: a single broadcast"]),
        ({"sub_rounds": 2}, ["--sub-rounds: a single broadcast"]),
        ({"options": (("wire", "int8"),)}, ["--wire: a single broadcast"]),
    ],
)
def test_invalid_choice_is_rejected_with_cause_and_remedy(wrong, wanted):
    with pytest.raises(ConfigError) as refused:
        replace(sweep("reliable", ("silent",)), **wrong).checked()
    assert "Remedy: " in str(refused.value)
    for part in wanted:
        assert part in str(refused.value)


def test_beyond_the_bound_allows_unproven_choices():
    for recipe, nodes, byzantine in (("reliable", 3, 1), ("trimmed", 4, 1), ("reliable", 4, 2)):
        plan = sweep(recipe, ("silent",), nodes=nodes, byzantine=byzantine, f=1)
        with pytest.raises(ConfigError):
            plan.checked()
        allowed = replace(plan, beyond_the_bound=True)
        assert allowed.checked() is allowed
        assert allowed.scenario(0).beyond_the_bound


def test_proven_choices_are_accepted():
    for recipe, nodes in (("reliable", 4), ("plain", 2), ("signed-echo", 4), ("trimmed", 5), ("jungle-rb", 4)):
        plan = sweep(recipe, ("twins",), nodes=nodes)
        assert plan.checked() is plan


def test_training_options_need_a_task():
    told = CliRunner().invoke(cli.app, ["simulate", "--lr-decay-every", "3"])
    assert isinstance(told.exception, ConfigError)
    assert str(told.exception).startswith("--lr-decay-every: ")
    assert "add --train" in str(told.exception)


# Progress and summary.


def test_progress_follows_the_slowest_honest_node():
    told = []
    pace = ProgressTracker(2, told.append)
    for member, steps in ((0, 1), (0, 2), (1, 1), (0, 3), (1, 3), (0, 3), (1, 4)):
        pace.adopted(member, steps, None)
    assert told == [1, 3]


def test_progress_counts_steps_over_all_runs():
    told = []
    plan = sweep("dsgd", nodes=2, f=0, steps=2, train=training_settings("digits", "dsgd", 2))
    run_all(plan, range(3), nothing, told.append)
    assert told == [1, 2, 3, 4, 5, 6]


def test_summary_contains_all_counts():
    tally = SweepTotals(3, [FailedRun(7, "found", "command")], 11, 22, 33, 44, 55, 1.7512345, 1, [0.8, 0.9], b"abc")
    told = summary(BEYOND, tally, time.monotonic() - 2)
    assert 2 <= told.pop("wall_seconds") < 10
    assert told == {
        "recipe": "reliable",
        "nodes": 4,
        "byzantine": 2,
        "f": 1,
        "runs": 3,
        "violations": 1,
        "deliveries": 11,
        "messages": 22,
        "bytes": 33,
        "quiet_messages": 44,
        "quiet_bytes": 55,
        "virtual_seconds": 1.751,
        "convicted": 1,
        "accuracy_min": 0.8,
        "accuracy_mean": pytest.approx(0.85),
        "trace_digest": tally.trace_digest,
        "broken": [{"seed": 7, "found": "found", "replay": "command"}],
    }


@pytest.mark.parametrize(("rule", "weighs"), [(None, True), ("median", False), ("cwtm", False), ("nnm+cwmed", False)])
def test_rule_that_trims_turns_weighting_off_under_any_of_its_names(rule, weighs):
    assert sweeping.would_state_sizes(sweeping.simulated_choices("consensus", rule=rule), 1, own_task=True) == weighs
