"""Tests that a trial is reproducible, and that real nodes learn the same models."""

import asyncio
import json
from dataclasses import asdict, replace

import numpy as np
import pytest
import torch
from safetensors.numpy import load_file

from p2pnode.errors import ConfigError
from p2pnode.node.runtime.build import build_node
from p2pnode.testbed.simulation import learners
from p2pnode.testbed.simulation import trial as trying
from p2pnode.testbed.simulation.learners import ComputeConfig
from p2pnode.testbed.simulation.network import SimulatedNetwork
from p2pnode.testbed.simulation.trial import Trial, perform
from p2pnode.training.tasks.registry import TASKS
from p2pnode.training.tasks.user_task import built_own
from p2pnode.training.trainer import Trainer
from tests.loopback import LogBook, found_network
from tests.own_code import modules_as_before, written  # noqa: F401  one is a fixture
from tests.raising import raises

pytestmark = pytest.mark.long


NODES, STEPS = 6, 8
MONNA = Trial("digits", "monna", NODES, 1, 1, ("sign-flip",), steps=STEPS, evaluate_every=3, evaluate_samples=100)

ROUNDING = 1e-5
"""Tolerance between real and simulated models, relative to the largest weight. Batches sum in another order."""


def without_time(outcome):
    return replace(outcome, seconds=0.0)


def test_outcome_has_accuracy_and_diameter_of_honest_models():
    outcome = perform(MONNA)
    assert list(outcome.accuracies) == ["node0", "node1", "node2", "node3", "node4"]
    assert outcome.mean == pytest.approx(sum(outcome.accuracies.values()) / 5)
    assert 0.2 < outcome.worst == min(outcome.accuracies.values()) < outcome.mean < 1
    assert 0 < outcome.honest_diameter < 10
    assert outcome.violations is None
    assert outcome.deliveries > STEPS * NODES**2
    assert json.loads(json.dumps(asdict(outcome)))["curve"] == [list(point) for point in outcome.curve]


@pytest.mark.usefixtures("modules_as_before")
def test_own_task_learns_as_its_trainer_does(tmp_path):
    trial = Trial(f"{written(tmp_path)}:task", "dsgd", nodes=1, byzantine=0, f=0, steps=5, evaluate_every=1)
    outcome = perform(trial)
    alone = Trainer(built_own(trial.task, None), torch.arange(400), 0, 0, trial.training(), device="cpu")
    for step in range(trial.steps):
        alone.adopt(alone.step(step))
    assert outcome.accuracies == {"node0": alone.evaluate().accuracy}
    assert len({accuracy for _, accuracy, _ in outcome.curve}) > 1


def test_nodes_with_equal_inputs_share_one_aggregation_under_attack(monkeypatch):
    mixed = []
    monkeypatch.setattr(learners, "aggregate_received", lambda rule, rows, *rest: mixed.append(rows) or (rows[0], (0,)))
    everyone = {"options": {"gather": "all"}, "beyond_the_bound": True}
    trial = replace(MONNA, recipe="distributed-momentum", attack=("zero",), nodes=12, byzantine=4, f=4, **everyone)
    perform(replace(trial, steps=4, evaluate_every=0))
    # One aggregation a step for the honest nodes. Each of the four Byzantine nodes may hold an array of its own.
    assert len(mixed) <= 4 * (1 + 4)


def test_curve_shows_the_honest_models_during_the_run():
    curve = perform(MONNA).curve
    assert [steps for steps, _, _ in curve] == [3, 6]
    assert all(worst <= mean for _, mean, worst in curve)
    shorter = perform(replace(MONNA, steps=6, evaluate_samples=None))
    assert shorter.curve[-1] == (6, shorter.mean, shorter.worst)
    assert (shorter.loss_curve[-1], shorter.diameter_curve[-1]) == ((6, shorter.loss), (6, shorter.honest_diameter))
    assert perform(replace(MONNA, evaluate_every=0)).curve == []


@pytest.mark.parametrize(("recipe", "options"), [("monna", {}), ("consensus", {"patience": 0.0, "local_steps": 1})])
@pytest.mark.parametrize("attack", ["sign-flip", "false-labels"])
def test_rushing_attacker_reaches_every_aggregation_and_another_one_does_not(recipe, options, attack):
    trial = replace(MONNA, recipe=recipe, options=options, attack=(attack,), evaluate_every=0)
    rushing = perform(replace(trial, schedule="rushing"))
    assert (rushing.reached, rushing.violations) == (1, None)
    assert perform(trial).reached < 1


@pytest.mark.parametrize(("attack", "reached"), [((), None), (("dissensus",), 0), (("nan", "alie"), 0.5)])
def test_outcome_has_the_share_of_aggregations_that_the_attack_reached(attack, reached):
    trial = replace(MONNA, recipe="trimmed", nodes=5, attack=attack, steps=2, schedule="rushing")
    assert perform(trial).reached == reached


def test_trial_progress_follows_the_slowest_honest_node():
    told = []
    perform(MONNA, lambda *steps: told.append(steps))
    assert told == [(taken, STEPS) for taken in range(1, STEPS + 1)]


def test_outcome_does_not_depend_on_the_number_of_threads():
    threads = torch.get_num_threads()
    try:
        outcomes = []
        for count in (1, 3):
            torch.set_num_threads(count)
            outcomes.append(perform(MONNA))
            assert torch.get_num_threads() == count
    finally:
        torch.set_num_threads(threads)
    assert without_time(outcomes[0]) == without_time(outcomes[1])
    assert without_time(perform(replace(MONNA, seed=1))) != without_time(outcomes[0])


@pytest.mark.parametrize(
    "other", [{"alpha": 0.1}, {"local_batch": 8}, {"momentum": 0.5}, {"lr": 0.1}, {"lr_decay_every": 1}, {"attack": ()}]
)
def test_every_setting_changes_the_outcome(other):
    assert perform(replace(MONNA, steps=3, **other)).accuracies != perform(replace(MONNA, steps=3)).accuracies


def test_without_an_attack_all_nodes_are_honest():
    assert len(perform(replace(MONNA, attack=(), steps=1)).accuracies) == NODES


def test_outcome_names_the_broken_guarantee(monkeypatch):
    honest = SimulatedNetwork.run

    def broken(self):
        honest(self)
        raise trying.Violation("agreement", "made up")

    monkeypatch.setattr(SimulatedNetwork, "run", broken)
    outcome = perform(replace(MONNA, steps=1))
    assert outcome.violations == "agreement: made up"
    assert len(outcome.accuracies) == 5


@pytest.mark.parametrize(
    ("wrong", "wanted"),
    [
        ({"task": "digit"}, "task = 'digit'"),
        ({"nodes": 5}, "n ≥ 5f+1"),
        ({"attack": ("sing-flip",)}, "did you mean 'sign-flip'?"),
        ({"schedule": "storm"}, "schedule = 'storm'"),
        ({"lr": -1.0}, "lr = '-1.0'"),
        ({"task": "mnist"}, "data_dir"),
    ],
)
def test_invalid_trial_is_rejected(wrong, wanted):
    with pytest.raises(ConfigError) as refused:
        perform(replace(MONNA, **wrong))
    assert wanted in str(refused.value)


def test_default_batch_gives_the_outcome_of_a_chosen_one_that_is_a_nodes_share(monkeypatch):
    """Three nodes have 479 samples each."""
    monkeypatch.setitem(TASKS, "digits", replace(TASKS["digits"], local_batch=500))
    trial = Trial("digits", "dsgd", 3, 0, 0, steps=2)
    assert without_time(perform(trial)) == without_time(perform(replace(trial, local_batch=479)))
    with raises("data.fewer-samples-than-batch", match="node0 has only 479"):
        perform(replace(trial, local_batch=500))


# Real nodes.


async def _run(drivers):
    async with asyncio.timeout(60):
        await asyncio.gather(*(driver.run() for driver in drivers))


@pytest.mark.parametrize(
    ("batched", "options"),
    [(True, {}), (False, {}), (False, {"wire": "bfloat16"}), (False, {"wire": "float16", "staleness": 1})],
)
def test_simulated_and_real_nodes_learn_the_same_models(tmp_path, monkeypatch, batched, options):
    genesis, homes = found_network(tmp_path, 3, steps=4, recipe={"name": "dsgd", **options}, data_dir=None)
    asyncio.run(_run([build_node(home, LogBook()) for home in homes]))
    training = genesis.training
    if not batched:
        monkeypatch.setattr("p2pnode.training.batched_gradients.BATCHED_PARAMETERS_MAX", 0)
    given = {"local_batch": 16, "momentum": 0.9, "lr": 0.05, "options": options}
    trial = Trial("digits", "dsgd", 3, 0, 0, steps=4, seed=genesis.seed, **given)
    assert trial.sweep().train == training
    network = SimulatedNetwork(trial.sweep().scenario(genesis.seed), genesis.seed, machine=ComputeConfig(workers=2))
    network.run()
    for home, model in zip(homes, network.computers.models().values(), strict=True):
        real = load_file(home.checkpoint)["model"]
        assert np.abs(real).max() > 0.1
        if batched:
            assert np.abs(model.numpy() - real).max() <= ROUNDING * np.abs(real).max()
        else:
            assert np.array_equal(model.numpy(), real)
