"""The display of an experiment during the run."""

import io

import pytest
from rich.console import Console

from p2pnode.testbed.experiments import progress
from p2pnode.testbed.experiments.engine import TrialFinished, TrialProgress, TrialStarted
from tests.trials import RULES, experiment, learned


@pytest.fixture
def plan(tmp_path):
    return experiment(tmp_path, RULES + '[[also]]\nrecipe = "monna"\nattack = "alie"\n')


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
