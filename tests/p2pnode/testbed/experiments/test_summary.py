"""Summaries over the seeds of a cell, and the gap to the reference."""

from dataclasses import replace

import pytest

from p2pnode.testbed.experiments.grid import key_of
from p2pnode.testbed.experiments.results import Record
from p2pnode.testbed.experiments.summary import Spread, rows, to_json
from tests.trials import experiment, learned

TEXT = """
name = "x"
[base]
nodes = 13
byzantine = 2
[grid]
attack = ["alie"]
seed = [1, 2, 3]
[reference]
recipe = "dsgd"
attack = "none"
"""


def records(plan, accuracy):
    """Records with the accuracies (mean, worst) that `accuracy` returns for each trial; None for a failed one."""
    found = {}
    for trial in plan.trials:
        pair = accuracy(trial)
        outcome = None if pair is None else replace(learned(trial), mean=pair[0], worst=pair[1], loss=2.0)
        found[key_of(trial)] = Record.of(trial, outcome, None if outcome else "ValueError: no\nTraceback")
    return found


@pytest.fixture
def plan(tmp_path):
    return experiment(tmp_path, TEXT)


def test_rows_have_mean_and_sample_deviation_over_seeds(plan):
    attacked, reference = rows(plan, records(plan, lambda trial: (trial.seed / 10, trial.seed / 20)))
    assert attacked.mean == Spread(pytest.approx(0.2), pytest.approx(0.1))
    assert attacked.worst == Spread(pytest.approx(0.1), pytest.approx(0.05))
    assert reference.gap == Spread(0.0, 0.0)


def test_the_gap_excludes_differences_between_seeds(plan):
    """Each seed is 1 point below its reference, and 30 points from the next seed."""
    attacked, _ = rows(plan, records(plan, lambda trial: (trial.seed * 0.3 - 0.01 * bool(trial.attack), 0.0)))
    assert attacked.mean.std == pytest.approx(0.3)
    assert attacked.gap == Spread(pytest.approx(1.0), pytest.approx(0.0, abs=1e-9))


@pytest.mark.parametrize("missing", [("alie",), ()])
def test_the_gap_ignores_seeds_without_a_pair(plan, missing):
    def accuracy(trial):
        return (
            None if (trial.seed, trial.attack) == (2, missing) else (trial.seed / 10 + 0.05 * (not trial.attack), 0.0)
        )

    attacked, reference = rows(plan, records(plan, accuracy))
    assert attacked.gap == Spread(pytest.approx(5.0), pytest.approx(0.0, abs=1e-9))
    failed = attacked if missing else reference
    assert failed.errors == {2: "ValueError: no"}
    assert list(failed.results) == [1, 3]


def test_missing_results_give_no_numbers(plan, tmp_path):
    attacked, _ = rows(plan, records(plan, lambda trial: (0.5, 0.4) if trial.seed == 1 else None))
    assert attacked.mean == Spread(0.5, None)
    nothing, _ = rows(plan, {})
    assert (nothing.mean, nothing.worst, nothing.gap, nothing.errors) == (None, None, None, {})
    plan = experiment(tmp_path, TEXT.partition("[reference]")[0])
    (row,) = rows(plan, records(plan, lambda trial: (0.5, 0.4)))
    assert row.gap is None, "no reference"


def test_each_violation_is_reported_once(plan):
    found = records(plan, lambda trial: (0.5, 0.4))
    for key, record in found.items():
        broken = record.outcome.model_copy(update={"violations": "two delivered differently"})
        found[key] = record.model_copy(update={"outcome": broken})
    attacked, _ = rows(plan, found)
    assert attacked.violations == ("two delivered differently",)


def test_json_output(plan):
    result = to_json(plan, rows(plan, records(plan, lambda trial: (0.5, 0.4) if trial.seed < 3 else None)))
    assert (result["name"], result["trials"], result["failed"]) == ("x", 6, 2)
    assert result["cells"][0] == {
        "kind": "grid",
        "attack": "alie",
        "seeds": [1, 2],
        "metric": "accuracy",
        "mean": {"mean": 0.5, "std": 0.0},
        "worst": {"mean": 0.4, "std": 0.0},
        "gap_points": {"mean": 0.0, "std": 0.0},
        "loss": {"mean": 2.0, "std": 0.0},
        "honest_diameter": {"mean": 0.5, "std": 0.0},
        "reached": {"mean": 0.75, "std": 0.0},
        "seconds": 3.0,
        "violations": [],
        "errors": {"3": "ValueError: no"},
    }
    assert result["cells"][1]["recipe"] == "dsgd"


def test_seed_whose_loss_overflows_is_not_left_out_of_the_mean(plan):
    outcomes = {trial: replace(learned(trial), loss=1.0 if trial.seed > 1 else float("inf")) for trial in plan.trials}
    attacked, _ = rows(plan, {key_of(trial): Record.of(trial, one, None) for trial, one in outcomes.items()})
    assert (len(attacked.results), attacked.loss) == (3, None)
