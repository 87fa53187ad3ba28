from dataclasses import replace

import pytest

from benchmarks.harness.averaging import Averaging
from benchmarks.harness.masked import MaskedConsensus
from p2pnode.testbed.experiments.grid import TrialSettings
from p2pnode.testbed.harness.lockstep import Colluders, run_in_lockstep
from p2pnode.testbed.harness.tasks import TaskSites
from p2pnode.testbed.simulation.learners import ComputeConfig, SharedMixer, SharedTraining
from p2pnode.testbed.simulation.shortcut import fits_harness
from p2pnode.testbed.simulation.trial import perform

TRIAL = TrialSettings(
    recipe="consensus", nodes=5, byzantine=1, attack="alie", options={"local_steps": 2}, alpha=0.3, steps=4
).trial()

WITH_ADAM = """
import torch
from torch import nn

import p2pnode
from p2pnode.training.tasks.builtin_data import load

task = p2pnode.task(
    lambda: nn.Sequential(nn.Linear(64, 16), nn.ReLU(), nn.Linear(16, 10)),
    load("digits", None)[0].tensors,
    nn.functional.cross_entropy,
    optimizer=lambda model: torch.optim.Adam(model.parameters(), 0.01),
)
"""


@pytest.fixture(scope="module")
def with_adam(tmp_path_factory):
    (file := tmp_path_factory.mktemp("task") / "digits_with_adam.py").write_text(WITH_ADAM)
    return f"{file}:task"


def scenario_of(trial):
    return trial.sweep().scenario(trial.seed)


@pytest.mark.parametrize(
    "change",
    [
        {"attack": ("ascent",)},
        pytest.param(
            {"attack": ("random",), "task": "digits", "schedule": "random", "seed": 1}, marks=pytest.mark.long
        ),
        pytest.param({"attack": ("climb",)}, marks=pytest.mark.long),
        pytest.param(
            {"attack": ("ipm=search", "sizes-mute"), "nodes": 7, "byzantine": 2, "f": 2}, marks=pytest.mark.long
        ),
    ],
)
def test_harness_trains_the_model_of_the_simulator(with_adam, change):
    trial = replace(TRIAL, **{"task": with_adam} | change)
    candidate, simulated = perform(trial.as_candidate()), perform(trial)
    assert candidate.deliveries == 0 < simulated.deliveries
    assert candidate.loss == pytest.approx(simulated.loss, 1e-6)


def test_candidate_that_diverges_runs_again_in_the_simulator():
    assert perform(replace(TRIAL, lr=1e30, steps=1).as_candidate()).deliveries


@pytest.mark.parametrize(
    "change",
    [
        {"recipe": "trimmed"},
        {"schedule": "crash"},
        {"options": {"patience": 0.0}},
        {"attack": ("alie", "withhold")},
        {"attack": ("silent",)},
        {"attack": ("wrong-length",)},
        {"keep_best": True},
        {"options": {"secure_aggregation": True}},
    ],
)
def test_scenario_that_needs_the_protocol_stays_in_the_simulator(change):
    assert not fits_harness(scenario_of(replace(TRIAL, **change)))


@pytest.mark.long
@pytest.mark.parametrize(
    ("change", "tolerance"),
    [
        ({"recipe": "trimmed", "attack": (), "options": {"patience": 600.0}}, 1e-6),
        ({"recipe": "trimmed", "attack": (), "options": {"patience": 600.0, "codec": "int4", "local_steps": 2}}, 1e-6),
        ({"attack": ("climb",), "options": {"secure_aggregation": True, "local_steps": 2}}, 1e-3),  # random rounding
    ],
)
def test_other_networks_of_the_harness_agree_with_the_simulator(change, tolerance):
    scenario = scenario_of(trial := replace(TRIAL, **change))
    recipe, committee, steps = scenario.recipe, scenario.committee, trial.steps
    shared = SharedTraining(scenario, trial.seed, 1, SharedMixer(), ComputeConfig())
    trainers = [shared.trainer(one, scenario.attacks_of(one)) for one in committee.members]
    sites = TaskSites(trainers, scenario.honest, reads_sizes=False)
    if recipe.consensus:
        network = MaskedConsensus(sites, recipe, scenario.train, committee, None)
    else:
        network = Averaging(sites, recipe, committee, steps)
    colluders = Colluders(trial.attack, scenario.byzantine, committee, recipe.exchanges[0].rule, steps, 0)
    list(run_in_lockstep(network, colluders, steps))
    assert shared.cohort.evaluate([network.vector])[0].loss == pytest.approx(perform(trial).loss, tolerance)
