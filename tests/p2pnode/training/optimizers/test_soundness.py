import math
from contextlib import suppress

import pytest
import torch
from torch import nn

from p2pnode.config.genesis import Training
from p2pnode.config.recipe import Recipe
from p2pnode.errors import NonFinite
from p2pnode.training.optimizers.descent import PolyakMomentum
from p2pnode.training.optimizers.soundness import unsound_parameters
from tests.small_trainer import X, Y, a_trainer, advance, net

MOST = torch.finfo(torch.float32).max


@pytest.mark.parametrize(
    ("entry", "is_sound"),
    [
        (torch.tensor([MOST, MOST, 0]), True),
        (torch.tensor([1, -math.inf, 0]), False),
        (torch.tensor([1, math.inf, math.nan]).half(), False),
        (torch.tensor([0, math.inf, 0]).to_sparse(), False),
        ([None, {"pairs": (torch.tensor([math.nan]),)}], False),
        (math.nan, False),
        (math.inf, True),
        (torch.tensor(math.inf), True),
        (torch.empty(0), True),
        ("nan", True),
    ],
)
def test_only_the_parameter_with_an_unsound_entry_is_found(entry, is_sound):
    sound, other = nn.Parameter(torch.ones(3)), nn.Parameter(torch.ones(3))
    sgd = torch.optim.SGD([sound, other])
    sgd.state.update({sound: {"entry": torch.ones(3)}, other: {"entry": entry}, "steps": 3})
    assert [id(each) for each in unsound_parameters(sgd, scalars_are_finite=False)] == ([] if is_sound else [id(other)])


def spiked(trainer, factor, call):
    """Multiplies the gradient of one of the trainer's backward passes, counted from 0."""
    calls = iter(range(10**6))
    trainer.module[0].weight.register_hook(lambda gradient: gradient * (factor if next(calls) == call else 1))
    return trainer


def lost_steps(trainer, steps):
    lost = list(steps)
    for t in steps:
        with suppress(NonFinite):
            advance(trainer, [t])
            lost.remove(t)
    return lost


def test_overflow_of_a_second_moment_is_a_missed_step():
    hit, twin = (a_trainer(optimiser=lambda module: torch.optim.Adam(module.parameters())) for _ in range(2))
    assert lost_steps(spiked(hit, 1e25, 3), range(8)) == [3]
    assert torch.equal(hit.vector, advance(twin, [0, 1, 2, 4, 5, 6, 7]).vector)
    assert not hit.resets.texts


def test_finite_momentum_that_ruins_every_later_step_is_reset():
    def squares():
        return nn.Sequential(nn.Linear(4, 8), Square(), nn.Linear(8, 2))

    def make(module):
        sgd = torch.optim.SGD(module.parameters(), 0.01, momentum=0.9)
        return sgd, torch.optim.lr_scheduler.ExponentialLR(sgd, 0.99)

    trainer = spiked(a_trainer(squares, optimiser=make, local_steps=2), 1e30, 1)
    start = trainer.vector
    trainer.step(0)
    trainer.adopt(start)  # as the peers' rule does with a huge update
    assert lost_steps(trainer, range(1, 6)) == [1, 2]
    assert trainer._own_optimiser._optimiser.param_groups[0]["lr"] == pytest.approx(0.01 * 0.99**11)
    assert "starts afresh" in trainer.resets.texts[0]


class Square(nn.Module):
    def forward(self, x):
        return x * x


def test_buffer_of_a_failed_step_gets_its_initial_values():
    def counting():
        model = net()
        model.register_buffer("total", torch.ones(()))
        model.register_buffer("mask", torch.tensor(-math.inf))
        model.register_forward_hook(lambda _, __, outputs: (model.total.add_(outputs.detach().sum()), None)[1])
        return model

    x = X.clone()
    x[7] = math.nan
    trainer = a_trainer(counting, (x, Y))
    assert lost_steps(trainer, range(12))
    assert (trainer.module.total.isfinite(), trainer.module.mask) == (True, -math.inf)
    assert "total had NaN or infinity, and got its initial values" in trainer.resets.texts


def test_statistics_leave_out_the_batches_that_overflow():
    x = X.clone()
    x[7] = 3e38
    trainer = a_trainer(lambda: nn.Sequential(nn.BatchNorm1d(4), net()), (x, Y))
    assert trainer.statistics().abs().max() < 2
    assert "statistics" in trainer.resets.texts[0]


@pytest.mark.parametrize("momentum", [0.01, 0.5, 0.9])
def test_momentum_fades_to_zero_without_a_subnormal_number(momentum):
    sgd = PolyakMomentum(Training(steps=1000, local_batch=1, lr=0.1, momentum=momentum), Recipe("", ()), torch.zeros(2))
    sgd.advance(torch.tensor([1.0, 1e-20]), 0)
    seen = torch.stack([sgd.advance(torch.zeros(2), number).clone() for number in range(1, 1000)])
    assert seen[0].all()
    assert not seen[-1].any()
    assert seen[seen != 0].min() >= torch.finfo(torch.float32).tiny
