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


def test_all_trials_run_and_report_progress(tmp_path, ray):
    trials = experiment(tmp_path, FEW).trials
    events = list(on_ray(trials, learned, 2))
    for index, trial in enumerate(trials):
        own = [event for event in events if event.index == index]
        assert isinstance(own[0], TrialStarted)
        assert own[-1] == TrialFinished(index, learned(trial), None)
        assert own[1:-1] == [TrialProgress(index, 1, 20)]
    assert not ray.is_initialized()


def test_failed_trials_affect_no_other_trial(tmp_path, ray):
    trials = experiment(tmp_path, FEW.replace("alie", "random")).trials
    errors = {
        trials[event.index].attack: event.error for event in on_ray(trials, dying, 2) if type(event) is TrialFinished
    }
    assert len(errors) == 3
    assert errors[()] is None
    assert errors["sign-flip",].startswith("ValueError: lost the way")
    assert errors["random",].startswith("the worker died")


def test_trial_on_a_gpu_is_refused_by_a_cluster_without_one(tmp_path, ray, monkeypatch):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    with pytest.raises(ConfigError, match=r"needs 1 GPUs, .* at most 0"):
        next(on_ray([replace(experiment(tmp_path).trials[0], device="cuda")], learned, 1))
