"""An attacker trains as its aim says, and its pull raises the loss in every kind of network."""

from dataclasses import replace
from functools import partial

import numpy as np
import pytest
import torch

from p2pnode.aggregation.gradient_sizes import CODE_OF_ONE, CODES_PER_OCTAVE
from p2pnode.config.genesis import Training
from p2pnode.testbed.attacks.aiming.aimed import Aimed
from p2pnode.testbed.attacks.aiming.aims import Aim
from p2pnode.testbed.attacks.aiming.training import AttackerOptimizer
from p2pnode.testbed.attacks.false_sizes import median_sizes
from p2pnode.testbed.attacks.label_flipping import poisoned
from p2pnode.testbed.attacks.registry import check_attacks
from p2pnode.testbed.attacks.vector_attacks import unit
from p2pnode.testbed.simulation.trial import Trial, perform
from p2pnode.training.gradient_weighting.sizes import SizeFormat
from p2pnode.training.tasks.task import build
from p2pnode.training.trainer import Trainer
from tests.raising import raises

OPTIMIZERS = {"sgd": partial(torch.optim.SGD, lr=0.03, momentum=0.9), "adam": partial(torch.optim.Adam, lr=0.003)}


@pytest.mark.parametrize("goal", ["climb", "negate"])
@pytest.mark.parametrize("name", OPTIMIZERS)
def test_steps_are_those_of_torch_for_gradients_of_length_one(name, goal):
    ours, theirs = torch.zeros(2, 20)
    own = AttackerOptimizer(Aim(trained=1, goal=goal, optimizer=name, rate=3))
    reference = OPTIMIZERS[name]([theirs], maximize=goal == "climb")
    for gradient in (*(1e6 * torch.randn(8, 20)), torch.full((20,), torch.nan)):
        own.step(ours, gradient)
        theirs.grad = unit(gradient).nan_to_num()
        reference.step()
    assert torch.allclose(ours, theirs, atol=1e-7)


def trainer_of(parameters, task=None):
    """The node's own part has two classes."""
    task, schedule = task or build("digits", None), Training(steps=1, local_batch=128, momentum=0.0, lr=1e-9)
    own = (task.train.labels < 2).nonzero()[:, 0]
    return Trainer(poisoned(task, [f"aimed=trained=1+{parameters}"]), own, 0, 0, schedule, device="cpu")


def test_attacker_draws_from_its_own_rows_or_a_few_or_all():
    (_, own), (few, _), (_, everyones) = (trainer_of(f"rows={rows}").minibatch(0) for rows in ("own", 7, "all"))
    assert (len(own.unique()), len(few), len(few.unique(dim=0)), len(everyones.unique())) == (2, 128, 7, 10)


@pytest.mark.parametrize(("goal", "rises"), [("climb", True), ("negate", False)])
def test_attacker_obeys_neither_the_rate_nor_the_optimizer_of_the_task(goal, rises):
    task = replace(build("digits", None), optimiser=lambda model: torch.optim.Adam(model.parameters(), lr=0))
    trainer = trainer_of(f"goal={goal}+rate=10", task)
    start, before = trainer.vector, trainer.losses(0, *trainer.minibatch(0))[0]
    trainer.adopt(trainer.step(0))
    assert (trainer.vector - start).norm().item() == pytest.approx(0.1, rel=1e-3)
    assert (trainer.losses(0, *trainer.minibatch(0))[0] > before) == rises


def test_false_labels_are_for_the_attackers_own_batch():
    trainer = trainer_of("goal=mislabel")
    features, labels = trainer.minibatch(0)
    same, false = trainer.task.tamper(trainer.module, features, labels)
    assert (same is features, bool((false != labels).all())) == (True, True)


def test_training_that_the_task_does_not_allow_is_refused():
    with raises("attack.needs-shared-data"):
        poisoned(replace(build("digits", None), shared=False), ["aimed=trained=1+rows=all"])
    with raises("attack.needs-labelled-tensors"):
        poisoned(build("regression", None), ["aimed=trained=1+goal=mislabel"])
    with raises("attack.invalid-parameter", match="an attack that trains"):
        check_attacks(["last-layer=aimed=trained=1"])


@pytest.mark.parametrize("other", ["ascent", "label-flip", "backdoor", "stale", "aimed=trained=1+rows=all"])
def test_node_trains_in_only_one_way(other):
    check_attacks(["climb", "aimed=trained=1+pause=2", "alie", "sizes-huge"])
    with raises("attack.several-trainings"):
        check_attacks([other, "climb"])


def test_size_of_a_weight_is_the_median_of_its_row_times_that_of_its_column():
    form = SizeFormat([(2, 2), (0,), (2,)])
    stated = (CODE_OF_ONE + CODES_PER_OCTAVE * np.array([0, 1, 0, 2, 0, 3, -1])).astype(np.uint8)
    assert median_sizes(form, [stated + 9, 0 * stated, 0 * stated, stated, stated - 5]).tolist() == [1, 4, 2, 8, 8, 0.5]
    assert median_sizes(form, [0 * stated]) is None


@pytest.mark.long
@pytest.mark.parametrize(
    ("recipe", "settings"),
    [
        ("trimmed", {"options": {"local_steps": 3}}),
        ("trimmed", {"server": True}),
        ("jungle-rb", {}),
        ("jungle-rb", {"server": True}),
        ("consensus", {"options": {"local_steps": 3}}),
        ("consensus", {"options": {"local_steps": 3, "secure_aggregation": True}}),
        (
            "consensus",
            {
                "options": {"secure_aggregation": True, "shared_noise": True},
                "privacy": 20.0,
                "momentum": 0.0,
                "clip_samples": 1.0,
                "clip": 1.0,
                "noise_multiplier": 1.0,
            },
        ),
    ],
)
def test_climber_raises_the_loss_and_its_opposite_lowers_it(recipe, settings):
    trial = Trial("digits", recipe, 5, 1, 1, schedule="rushing", steps=5, **settings)
    up, down = (perform(replace(trial, attack=(f"aimed=trained={sign}+reach=4",))) for sign in (1, -1))
    assert up.reached == down.reached == 1
    assert up.loss > down.loss


@pytest.mark.long
@pytest.mark.parametrize(("recipe", "f"), [("multi-krum", 1), ("jungle-mda", 1), ("dsgd", 0)])
def test_attacker_forecasts_its_peers_also_with_several_exchanges_or_if_all_wait_for_it(monkeypatch, recipe, f):
    rows, compute = {}, Aimed.__call__

    def record(attack, context):
        rows.setdefault(context.slot.step, len(context.honest))
        return compute(attack, context)

    monkeypatch.setattr(Aimed, "__call__", record)
    perform(Trial("digits", recipe, 7, 1, f, ("climb",), "rushing", steps=3, beyond_the_bound=not f))
    assert rows[2] > 3
