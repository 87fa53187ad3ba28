"""Trials on real networks give the same outcomes as simulated ones."""

from dataclasses import replace

import numpy as np
import pytest

from p2pnode.node.runtime.task_setup import describe_task
from p2pnode.testbed.experiments import testnet_engine
from p2pnode.testbed.experiments.engine import TrialFinished, TrialProgress, TrialStarted
from p2pnode.testbed.experiments.testnet_engine import _plan, on_testnet, on_testnets
from p2pnode.testbed.simulation.trial import Trial, perform
from tests.own_code import modules_as_before, written  # noqa: F401  one is a fixture
from tests.raising import raises

TRIAL = Trial("digits", "dsgd", nodes=3, byzantine=0, f=0, steps=6, seed=4, local_batch=16, lr=0.3, momentum=0.5)


@pytest.mark.long
def test_real_and_simulated_nodes_learn_the_same_if_each_waits_for_all():
    began, *events = on_testnets([TRIAL], pytest.fail, workers=9)
    assert isinstance(began, TrialStarted)
    assert all(isinstance(event, TrialProgress | TrialFinished) for event in events)
    assert events[-1].error is None
    real, simulated = events[-1].outcome, perform(TRIAL)
    assert real.accuracies.keys() == simulated.accuracies.keys() == {"node0", "node1", "node2"}
    assert real.mean == pytest.approx(simulated.mean, abs=0.006), "two of 360 test images"
    assert real.worst == min(real.accuracies.values())
    assert real.honest_diameter < 1e-6


@pytest.mark.usefixtures("modules_as_before")
def test_real_nodes_get_the_code_and_the_model_of_an_own_task(tmp_path):
    text = f"{written(tmp_path)}:task"
    plan = _plan(replace(TRIAL, task=text), tmp_path)
    spec = describe_task(text, None, TRIAL.seed, None)
    assert (plan.source, bytes(plan.start), plan.values["training"]["model"]) == (text, bytes(spec.start), spec.model)


def test_settings_without_a_theorem_are_refused_before_the_start():
    with raises("experiment.testnet-beyond-bound"):
        on_testnet(Trial("digits", "monna", nodes=3, byzantine=1, f=1, attack=("alie",), beyond_the_bound=True))
    with raises("recipe.f-too-large", match=r"n ≥ 5f\+1"):
        on_testnet(Trial("digits", "monna", nodes=3, byzantine=1, f=1, attack=("alie",)))


def test_outcome_has_the_share_that_the_testnet_counted(monkeypatch):
    node = {"name": "node0", "accuracy": None, "metrics": {}, "loss": 0.25}
    attackers = [{"aggregated": 3, "exchanges": 6}, {"aggregated": 0, "exchanges": 6}]

    async def run(*_):
        return {"honest": [node], "attackers": attackers, "accuracy_mean": None, "accuracy_min": None}

    monkeypatch.setattr(testnet_engine, "_run", run)
    monkeypatch.setattr(testnet_engine, "load_file", lambda _: {"model": np.ones(2, np.float32)})
    outcome = on_testnet(TRIAL)
    assert (outcome.reached, outcome.metric, outcome.loss) == (0.25, None, 0.25)
