"""A GPU computes the same as the CPU, up to rounding.

Without a GPU these tests are skipped here. `tests/devices` runs them on an imitated one.
"""

from contextlib import nullcontext
from dataclasses import replace

import pytest
import torch
from torch import nn

from p2pnode.config.genesis import Training
from p2pnode.config.recipe import Recipe
from p2pnode.training.batched_gradients import BatchedGradients
from p2pnode.training.datasets.partition import partition
from p2pnode.training.tasks.task import build
from p2pnode.training.trainer import LOCAL_SGD, Trainer

pytestmark = [pytest.mark.long, pytest.mark.skipif(not torch.cuda.is_available(), reason="no CUDA device")]

CLOSE = 1e-4
"""Largest difference relative to a vector's norm. TF32 is off by default."""

CLOSE_IN_BFLOAT16 = 3e-2

SCHEDULE = Training(steps=9, local_batch=32, momentum=0.9, lr=0.05)


class Small(nn.Module):
    """A convolutional network, optionally with dropout and batch normalisation."""

    def __init__(self, dropout=0.0, normalised=False):
        super().__init__()
        self.convolution = nn.Conv2d(1, 8, 3)
        self.norm = nn.BatchNorm2d(8) if normalised else nn.Identity()
        self.drop = nn.Dropout(dropout)
        self.out = nn.Linear(8 * 36, 10)

    def forward(self, x):
        hidden = self.norm(self.convolution(x.view(-1, 1, 8, 8).to(self.out.weight.dtype))).relu()
        return self.out(self.drop(hidden.flatten(1))).float()


@pytest.fixture(scope="module")
def digits():
    return build("digits", None)


def trainers(task, nodes=1, devices=("cpu", "cuda"), schedule=SCHEDULE, recipe=LOCAL_SGD, **options):
    """One list per device, with a trainer per node."""
    return [
        [
            Trainer(task, partition(task.train.labels, node, 5, 3, None), 3, node, schedule, recipe, device, **options)
            for node in range(nodes)
        ]
        for device in devices
    ]


def assert_near(vector, expected, close=CLOSE):
    assert vector.device.type == "cpu"
    assert torch.linalg.vector_norm(vector - expected) <= close * torch.linalg.vector_norm(expected)


def test_class_weights_and_own_optimisers_work_on_both(digits):
    def adamw(module):
        optimiser = torch.optim.AdamW(module.parameters(), lr=0.01)
        return optimiser, torch.optim.lr_scheduler.ExponentialLR(optimiser, 0.9)

    losses = [nn.CrossEntropyLoss(weight=torch.linspace(0.1, 1, 10)) for _ in range(2)]
    (cpu,), (gpu,) = (
        trainers(replace(digits, loss=loss, optimiser=adamw), devices=[device])[0]
        for loss, device in zip(losses, ("cpu", "cuda"), strict=True)
    )
    for t in range(3):
        moved = cpu.step(t)
        assert_near(gpu.step(t), moved, 1e-3)
        cpu.adopt(moved)
        gpu.adopt(moved)
        gpu.restore(gpu.state())


@pytest.mark.parametrize(
    ("options", "close"),
    [
        ({}, CLOSE),
        ({"micro_batches": 5}, CLOSE),
        ({"recipe": Recipe("", (), local_steps=3), "schedule": SCHEDULE.model_copy(update={"clip": 0.5})}, CLOSE),
        ({"recipe": Recipe("", (), momentum_placement="update")}, CLOSE),
        ({"autocast": True}, CLOSE_IN_BFLOAT16),
    ],
)
def test_directions_and_steps_equal_those_of_the_cpu(digits, options, close):
    (cpu,), (gpu,) = trainers(replace(digits, factory=Small), **options)
    for t in range(3):
        assert_near(gpu.direction(t), cpu.direction(t), close)
        assert gpu.batch_loss == pytest.approx(cpu.batch_loss, rel=close)
        moved = cpu.step(t)
        assert_near(gpu.step(t), moved, close)
        gpu.adopt(moved)
        cpu.adopt(moved)


def test_dropout_is_repeated_after_a_restart_and_leaves_the_global_random_state_alone(digits):
    """Up to rounding: a GPU may add the gradients of a convolution in another order each time."""
    noisy = replace(digits, name="own", factory=lambda: Small(dropout=0.5))
    [trainer], [again], [other] = trainers(noisy, devices=("cuda",) * 3)
    before = torch.cuda.get_rng_state()
    for t in range(3):
        trainer.adopt(trainer.step(t))
    for one in (again, other):
        one.restore(trainer.state())
    direction = trainer.direction(3)
    assert_near(again.direction(3), direction)
    assert torch.equal(torch.cuda.get_rng_state(), before)
    other._layer_noise = lambda t: nullcontext()
    with pytest.raises(AssertionError):
        assert_near(other.direction(3), direction)


def test_evaluation_equals_that_of_the_cpu(digits):
    (cpu,), (gpu,) = trainers(replace(digits, factory=lambda: Small(normalised=True)))
    for t in range(20):
        cpu.adopt(cpu.step(t))
    gpu.restore(cpu.state())
    on_gpu, on_cpu = gpu.evaluate(), cpu.evaluate()
    assert (on_gpu.loss, on_gpu.samples) == (pytest.approx(on_cpu.loss, rel=1e-3), on_cpu.samples)
    assert on_gpu.accuracy == pytest.approx(on_cpu.accuracy, abs=2 / on_cpu.samples)
    assert on_gpu.accuracy > 0.8


def test_prefetched_gradient_is_that_of_the_given_model(digits):
    (cpu,), (gpu,) = trainers(replace(digits, factory=Small))
    elsewhere = cpu.vector + 0.01
    for trainer in (cpu, gpu):
        trainer.prefetch_gradient(0, elsewhere)
    assert_near(gpu.step(0), cpu.step(0))


def test_vectors_to_send_have_pinned_memory_of_their_own(digits):
    [[trainer]] = trainers(digits, devices=("cuda",))
    made = [trainer.step(0), trainer.direction(1), trainer.descend(1, trainer.direction(1))]
    assert all(vector.is_pinned() for vector in made)
    before = [vector.clone() for vector in made]
    trainer.adopt(trainer.step(2))
    assert all(torch.equal(*pair) for pair in zip(made, before, strict=True))


@pytest.mark.parametrize("factory", [None, Small, lambda: Small(dropout=0.5)])
def test_batched_gradients_equal_those_of_each_trainer(digits, factory):
    task = digits if factory is None else replace(digits, name="own", factory=factory)
    together, alone = trainers(task, 4, devices=("cuda", "cuda"))
    cohort = BatchedGradients(task, "cuda")
    cohort.supply([(one, 7) for one in together])
    for one, other in zip(together, alone, strict=True):
        assert_near(one.step(7), other.step(7), CLOSE)
    for batched, one in zip(cohort.evaluate([one.vector for one in alone]), alone, strict=True):
        assert batched.loss == pytest.approx(one.evaluate().loss, rel=1e-3)


def test_bfloat16_model_steps_as_on_the_cpu(digits):
    (cpu,), (gpu,) = trainers(replace(digits, factory=lambda: Small().bfloat16()))
    assert_near(gpu.step(0), cpu.step(0), CLOSE_IN_BFLOAT16)
