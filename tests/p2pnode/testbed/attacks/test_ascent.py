"""An attacker that has learned the task from all samples pulls the other way."""

from dataclasses import replace

import pytest
import torch

from p2pnode.config.genesis import Training
from p2pnode.protocols.header import Slot
from p2pnode.testbed.attacks.label_flipping import poisoned
from p2pnode.testbed.attacks.registry import check_attacks, parse
from p2pnode.testbed.attacks.strategies import strategy_of
from p2pnode.testbed.attacks.vector_attacks import AttackContext, unit
from p2pnode.testbed.simulation.trial import Trial, perform
from p2pnode.training.tasks.task import build
from p2pnode.training.trainer import Trainer
from tests.raising import raises


def first_move(task, attacks, rows):
    schedule = Training(steps=1, local_batch=128, momentum=0.0, lr=0.1)
    trainer = Trainer(poisoned(task, attacks), rows, 0, 0, schedule, device="cpu")
    return trainer.step(0) - trainer.vector


def test_attacker_learns_from_all_samples_whatever_its_own_part():
    task = build("digits", None)
    pooled = first_move(task, [], torch.arange(len(task.train)))
    two_classes = (task.train.labels < 2).nonzero()[:, 0]
    honest, attacker = (first_move(task, attacks, two_classes) for attacks in ([], ["ascent"]))
    assert unit(attacker) @ unit(pooled) > 0.6 > unit(honest) @ unit(pooled)


def test_attacker_with_data_of_its_own_trains_on_them_as_they_are():
    task, rows = replace(build("digits", None), shared=False), torch.arange(300)
    assert torch.equal(first_move(task, ["ascent"], rows), first_move(task, [], rows))


@pytest.mark.parametrize("other", ["label-flip", "false-labels", "poison=0.5", "backdoor"])
def test_false_samples_are_refused_beside_ascent(other):
    with raises("attack.cancels-ascent", match=other):
        check_attacks([other, "ascent=sgd"])


def test_only_sgd_replaces_the_optimizer_of_the_task():
    task, rows = build("digits", None), torch.arange(300)
    with_adam = replace(task, optimiser=lambda model: torch.optim.Adam(model.parameters(), lr=0.001))
    assert torch.equal(first_move(with_adam, ["ascent=sgd"], rows), first_move(task, ["ascent"], rows))
    assert first_move(with_adam, ["ascent"], rows).abs().median().item() == pytest.approx(0.001, rel=0.01)


@pytest.mark.parametrize("peers", [0, 4])
@pytest.mark.parametrize("centre", [None, torch.full((50,), 7.0)], ids=["gradients", "models"])
def test_false_vector_opposes_the_own_move_from_far_away(centre, peers):
    generator, origin = torch.Generator().manual_seed(0), 0 if centre is None else centre
    moves = torch.randn(1 + peers, 50, generator=generator)
    rows = origin + moves
    context = AttackContext(
        rows, tuple(range(len(rows))), Slot(4), 5, 1, 1, "trimmed-mean", generator, rows[0], centre, gathered=5
    )
    pull = strategy_of(parse("ascent")).compute(context) - origin
    assert (unit(pull) @ unit(moves[0])).item() == pytest.approx(-1)
    assert pull.norm() > 5 * moves[0].norm()


@pytest.mark.long
@pytest.mark.parametrize("recipe", ["trimmed", "consensus"])
def test_ascent_does_more_harm_than_opposing_the_honest_mean(recipe):
    trial = Trial("digits", recipe, 5, 1, 1, schedule="rushing", options={"local_steps": 4}, alpha=0.3, steps=12)
    opposed, ascended = (perform(replace(trial, attack=(one,))) for one in ("aimed=mean=-1+reach=100", "ascent"))
    assert opposed.reached == ascended.reached == 1
    assert ascended.loss > 1.2 * opposed.loss
