"""Parallel trials: failures and interruptions lose no finished result."""

import os
import signal
import subprocess
import sys
from dataclasses import replace
from functools import partial
from multiprocessing import active_children
from pathlib import Path

import pytest

from p2pnode.testbed.experiments import summary
from p2pnode.testbed.experiments.engine import TrialFinished, TrialProgress, TrialStarted, attempt, local, run_trials
from p2pnode.testbed.experiments.grid import TrialSettings
from p2pnode.testbed.experiments.results import Store
from p2pnode.testbed.simulation.trial import perform
from tests.own_code import modules_as_before  # noqa: F401  a fixture
from tests.trials import RULES, dying, experiment, failing, learned, reporting_threads, stuck_after_three

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("warm")]

ROOT = Path(__file__).parents[4]
FAILURES = """
name = "x"
[base]
nodes = 13
byzantine = 2
steps = 20
[grid]
attack = ["random", "sign-flip", "zero", "alie", "none"]
seed = [1]
"""


def in_process(trials, perform, workers):
    """An engine without processes."""
    for index, trial in enumerate(trials):
        yield TrialStarted(index)
        yield attempt(index, trial, perform, lambda report: None)


def run(plan, folder, engine=in_process, watch=lambda trials, event: None, perform=learned):
    with Store(folder) as store:
        run_trials(plan, store, engine, watch, 2, perform)
        return summary.to_json(plan, summary.rows(plan, store.records))


def test_all_trials_run_with_one_thread_and_report_progress(tmp_path):
    plan = experiment(tmp_path)
    events = list(local(plan.trials, reporting_threads, 2))
    for index in range(len(plan.trials)):
        own = [event for event in events if event.index == index]
        assert isinstance(own[0], TrialStarted)
        assert isinstance(own[-1], TrialFinished)
        assert own[-1].outcome == replace(learned(plan.trials[index]), deliveries=1)
        assert all(isinstance(event, TrialProgress) and event.steps == 20 for event in own[1:-1])
    assert any(isinstance(event, TrialProgress) for event in events)


def test_failed_trials_and_dead_workers_affect_no_other_trial(tmp_path):
    result = run(experiment(tmp_path, FAILURES), tmp_path / "out", local, perform=dying)
    errors = {cell["attack"]: cell["errors"].get("1") for cell in result["cells"]}
    assert "invalid outcome" in errors.pop("alie")
    assert errors["sign-flip"].partition(" in ")[2].endswith("trials.py, line 57")
    errors["sign-flip"] = errors["sign-flip"].partition(", raised")[0]
    assert errors == {
        "sign-flip": "ValueError: lost the way",
        "random": "the worker died (SIGKILL)",
        "zero": "the worker died (exit code 3)",
        "none": None,
    }
    with Store(tmp_path / "out") as store:
        assert len(store.records) == result["trials"]
        assert any("Traceback" in (record.error or "") for record in store.records.values())


STATEFUL = """
import random, numpy, torch
calls = []

def rule(vectors):
    calls.append(1)
    return vectors.median(0).values * (1 - len(calls) / 500) + torch.randn(vectors.shape[1]) / 20

def attack(context):
    calls.append(1)
    return context.honest[0] * len(calls) * (random.random() - numpy.random.rand())
"""


@pytest.mark.parametrize("own", ["rule", "attack"])
@pytest.mark.usefixtures("modules_as_before")
def test_own_code_with_state_and_chance_gives_a_trial_the_same_outcome_after_any_other(tmp_path, own):
    (tmp_path / "stateful.py").write_text(STATEFUL)
    settings = {"attack": "alie", own: f"{tmp_path}/stateful.py:{own}"}
    trial = TrialSettings(nodes=5, byzantine=1, steps=4, **settings).trial()
    events = local([trial, replace(trial, seed=1), trial], perform, 1)
    first, other, again = (replace(one.outcome, seconds=0) for one in events if isinstance(one, TrialFinished))
    assert first == again != other


def finished(events):
    return sum(isinstance(event, TrialFinished) for event in events)


def test_an_interrupted_experiment_continues_to_the_same_result(tmp_path):
    plan = experiment(tmp_path)
    whole = run(plan, tmp_path / "whole")
    events = []

    def interrupt(trials, event):
        events.append(event)
        if finished(events) == 5:
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        run(plan, tmp_path / "cut", watch=interrupt)
    again = []
    assert run(plan, tmp_path / "cut", watch=lambda trials, event: again.append(event)) == whole
    assert finished(again) == len(plan.trials) - 5


@pytest.mark.nightly
def test_a_killed_experiment_continues_to_the_same_result(tmp_path):
    plan = experiment(tmp_path)
    script = (
        "import sys; from functools import partial; from pathlib import Path; from tests.trials import *\n"
        "from p2pnode.testbed.experiments.engine import *; from p2pnode.testbed.experiments.results import Store\n"
        "def watch(trials, event):\n"
        "    if isinstance(event, TrialFinished): print('ended', flush=True)\n"
        "if __name__ == '__main__':\n"
        "    folder = Path(sys.argv[1])\n"
        "    with Store(folder / 'cut') as store:\n"
        "        perform = partial(stuck_after_three, folder / 'begun')\n"
        "        run_trials(read(folder / 'x.toml'), store, local, watch, 1, perform)\n"
    )
    environment = os.environ | {"PYTHONPATH": str(ROOT)}
    with subprocess.Popen(
        [sys.executable, "-c", script, tmp_path], stdout=subprocess.PIPE, text=True, env=environment
    ) as runner:
        assert [runner.stdout.readline() for _ in range(3)] == ["ended\n"] * 3
        runner.send_signal(signal.SIGKILL)
        assert runner.communicate(timeout=60)[0] == "", "the output ends only after all workers have"
    results = tmp_path / "cut" / "results.jsonl"
    results.write_bytes(results.read_bytes()[:-1])
    again = []
    result = run(plan, tmp_path / "cut", watch=lambda trials, event: again.append(event))
    assert result == run(plan, tmp_path / "whole")
    assert finished(again) == len(plan.trials) - 2


def test_only_failed_trials_run_again(tmp_path):
    plan = experiment(tmp_path)
    run(plan, tmp_path / "out", perform=failing)
    again = []
    run(plan, tmp_path / "out", watch=lambda trials, event: again.append(trials[event.index].attack))
    assert set(again) == {("sign-flip",), ("alie",)}
    assert run(plan, tmp_path / "out", watch=None) == run(plan, tmp_path / "whole")


def test_a_changed_file_runs_only_new_trials(tmp_path):
    run(experiment(tmp_path), tmp_path / "out")
    more = experiment(tmp_path, RULES.replace('"median",', '"median", "krum",').replace("seed = [1, 2]", "seed = [2]"))
    new = set()
    run(
        more,
        tmp_path / "out",
        watch=lambda trials, event: new.add((trials[event.index].rule, trials[event.index].seed)),
    )
    assert new == {("krum", 2)}


def test_closing_an_engine_ends_its_workers(tmp_path):
    (tmp_path / "begun").write_text("xxx")
    before = set(active_children())
    events = local(experiment(tmp_path).trials, partial(stuck_after_three, tmp_path / "begun"), 2)
    assert [next(events), next(events)] == [TrialStarted(0), TrialStarted(1)]
    assert len(set(active_children()) - before) == 2
    events.close()
    assert set(active_children()) <= before
