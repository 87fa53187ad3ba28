"""The display of an experiment, during and after the run."""

import io

import pytest
from rich.console import Console

from p2pnode.testbed.experiments import progress
from p2pnode.testbed.experiments.engine import TrialFinished, TrialProgress, TrialStarted
from p2pnode.testbed.experiments.grid import key_of
from p2pnode.testbed.experiments.results import Record
from p2pnode.testbed.experiments.summary import rows
from tests.trials import RULES, experiment, learned


@pytest.fixture
def plan(tmp_path):
    return experiment(tmp_path, RULES + '[[also]]\nrecipe = "monna"\nattack = "alie"\n')


def printed(*things, width=80, terminal=False):
    console = Console(file=io.StringIO(), width=width, force_terminal=terminal)
    for thing in things:
        console.print(thing)
    return console.file.getvalue()


def records(plan, failed=()):
    return {
        key_of(trial): Record.of(trial, None, "ValueError: [no]\nTraceback")
        if trial.attack in failed
        else Record.of(trial, learned(trial), None)
        for trial in plan.trials
    }


def test_the_table_fits_a_narrow_terminal(plan):
    output = printed(progress.table(plan, rows(plan, records(plan))))
    assert max(map(len, output.splitlines())) <= 80
    for row in rows(plan, records(plan)):
        first = row.cell.choices["rule"] if row.cell.kind == "grid" else row.cell.label.split(",")[0]
        line = f"{100 * row.mean.mean:.1f} ± {100 * row.mean.std:.1f}"
        assert any(first in text and line in text for text in output.splitlines())
    assert "reference: recipe dsgd" in output
    assert "failed" not in output


def test_failures_are_reported(plan):
    found = rows(plan, records(plan, failed=[("sign-flip",)]))
    output = printed(progress.table(plan, found))
    assert sum("2 failed" in line and "–" in line for line in output.splitlines()) == 2
    assert progress.problems(found)[0] == "rule median, attack sign-flip, seed 1: ValueError: [no]"
    assert len(progress.problems(found)) == 4

    found = rows(plan, records(plan, failed=[(), ("alie",), ("sign-flip",)]))
    lines = progress.problems(found)
    assert len(lines) == 11
    assert lines[-1] == f"and {sum(len(row.errors) for row in found) - 10} more"


def test_a_single_cell_has_a_table(tmp_path):
    plan = experiment(tmp_path, 'name = "x"')
    (row,) = rows(plan, records(plan))
    assert f"  1     {100 * row.mean.mean:.1f}  " in printed(progress.table(plan, [row]))


def test_bars_show_all_steps_and_each_running_trial(plan):
    console = Console(file=io.StringIO(), width=100, force_terminal=True)
    watch = progress.ProgressDisplay(console, plan, quiet=False)
    for event in (TrialStarted(0), TrialStarted(1), TrialProgress(0, 5, 20), TrialProgress(1, 7, 20)):
        watch.show(plan.trials, event)
    whole, first, second = watch._bars.tasks
    assert (whole.completed, whole.total) == (12, 20 * len(plan.trials))
    assert (first.completed, second.completed) == (5, 7)
    assert "rule median, attack none, seed 1" in first.description
    watch.show(plan.trials, TrialFinished(0, learned(plan.trials[0]), None))
    watch.show(plan.trials, TrialFinished(1, None, "no"))
    (whole,) = watch._bars.tasks
    assert whole.completed == 40
    assert f"2 of {len(plan.trials)} trials, 1 failed" in whole.description


def test_progress_lines_outside_a_terminal(plan, monkeypatch):
    monkeypatch.setattr(progress, "_LINE_EVERY_S", 0.0)
    console = Console(file=io.StringIO(), width=100)
    with progress.ProgressDisplay(console, plan, quiet=False) as watch:
        watch.show(plan.trials, TrialStarted(0))
        watch.show(plan.trials, TrialFinished(0, learned(plan.trials[0]), None))
    assert console.file.getvalue().rstrip().splitlines() == [
        "0 of 16 trials, 0% of all steps",
        "1 of 16 trials, 6% of all steps",
    ]
