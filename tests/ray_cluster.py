"""The engine on Ray yields the same events and outcomes as local processes. `test_ray_engine` runs these tests."""

from dataclasses import replace

import pytest

from p2pnode.errors import ConfigError
from p2pnode.testbed.experiments.engine import TrialFinished, TrialProgress, TrialStarted
from p2pnode.testbed.experiments.ray_engine import on_ray
from tests.trials import RULES, dying, experiment, learned

FEW = RULES.replace('"median", ', "").replace("[1, 2]", "[1]")


@pytest.fixture
def ray(monkeypatch):
    """Ray, if it is installed."""
    monkeypatch.delenv("RAY_ADDRESS", raising=False)
    monkeypatch.setenv("RAY_worker_niceness", "0")  # at Ray's default of 15, the other tests starve its workers
    return pytest.importorskip("ray")


def test_unreachable_cluster_is_reported(tmp_path, ray, monkeypatch):
    monkeypatch.setenv("RAY_ADDRESS", "nonsense://")
    with pytest.raises(ConfigError, match=r"(?s)Ray does not start: .*Remedy: set RAY_ADDRESS"):
        next(on_ray(experiment(tmp_path).trials, learned))


def test_trials_report_progress_and_failed_ones_affect_no_other(tmp_path, ray):
    """One cluster serves both checks, since each new one must load torch."""
    trials = experiment(tmp_path, FEW.replace('"alie"', '"random", "ipm"')).trials
    events, errors = list(on_ray(trials, dying, 2)), {}
    for index, trial in enumerate(trials):
        first, *progress, last = (event for event in events if event.index == index)
        assert (type(first), type(last)) == (TrialStarted, TrialFinished)
        if last.error is None:
            assert (progress, last.outcome) == ([TrialProgress(index, 1, 20)], learned(trial))
        errors[trial.attack] = last.error
    assert len(errors) == 4
    assert errors[()] is errors["ipm",] is None
    assert errors["sign-flip",].startswith("ValueError: lost the way")
    assert errors["random",].startswith("the worker died")
    assert not ray.is_initialized()


def test_trial_on_a_gpu_is_refused_by_a_cluster_without_one(tmp_path, ray, monkeypatch):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    with pytest.raises(ConfigError, match=r"needs 1 GPUs, .* at most 0"):
        next(on_ray([replace(experiment(tmp_path).trials[0], device="cuda")], learned, 1))
