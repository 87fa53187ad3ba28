from functools import partial

import numpy as np
import pytest
import torch
from torch import nn
from torch.func import functional_call
from torch.nn import functional

from p2pnode.config.genesis import Training
from p2pnode.config.recipe import build_recipe
from p2pnode.protocols.committee import Committee
from p2pnode.training import preconditioning
from p2pnode.training.local_step import LocalStep, aggregate_received
from p2pnode.training.preconditioning import PreconditionedTrainer
from p2pnode.training.tasks.user_task import make_task
from tests.raising import raises

NODES, SAMPLES, FEATURES = 5, 60, 6
IPG = build_recipe("ipg", Committee(NODES, 1))


def regression():
    """Features with variances from 1 to 1/100 for each node, and their sums."""
    features = torch.randn(NODES * SAMPLES, FEATURES) * torch.logspace(0, -1, FEATURES)
    return features, features.sum(1, keepdim=True)


def trainer_of(model, data, loss=functional.mse_loss, node=0, clip_samples=None, device="cpu", parts=1, **options):
    task = make_task("small", model, data, loss, metric=loss, **options)
    schedule = Training(steps=9, local_batch=SAMPLES, momentum=0.0, lr=1.0, clip_samples=clip_samples)
    indices = task.part(node, NODES, 0, None)
    return PreconditionedTrainer(task, indices, 0, node, schedule, IPG, device, micro_batches=parts)


def linear(features=FEATURES):
    return nn.Linear(features, 1, bias=False)


def test_step_is_that_of_the_paper():
    trainer = trainer_of(linear, regression())
    start, guess = trainer.vector[:FEATURES], torch.randn(FEATURES, FEATURES)
    trainer.adopt(torch.cat([start, guess.flatten(), torch.tensor([3.0])]))
    features, labels = trainer.minibatch(0)
    hessian = 2 * features.T @ features / SAMPLES
    gradient = 2 * features.T @ (features @ start - labels[:, 0]) / SAMPLES
    stepped = trainer.step(0)
    assert torch.allclose(stepped[:FEATURES], start - guess @ gradient, atol=1e-5)
    expected = guess - (hessian @ guess - torch.eye(FEATURES)) / 3
    assert torch.allclose(stepped[FEATURES:-1], expected.flatten(), atol=1e-5)
    assert stepped[-1] == pytest.approx(torch.linalg.matrix_norm(hessian).item())
    assert torch.equal(trainer.step(0), stepped), "a step can be repeated until the next is adopted"


@pytest.mark.long
@pytest.mark.parametrize(
    "middle", [nn.Softplus, partial(nn.GroupNorm, 2, 4), partial(nn.GroupNorm, 1, 4, affine=False)]
)
def test_hessian_covers_all_parameters_of_a_model(monkeypatch, middle):
    """For several columns at once, torch 2.13 fails at the first GroupNorm, and returns false ones for the last.

    These are for a batch as large as a group.
    """
    monkeypatch.setattr(preconditioning, "_COLUMNS", 5)
    monkeypatch.setitem(globals(), "SAMPLES", 4)
    samples = torch.randn(NODES * SAMPLES, 3), torch.randn(NODES * SAMPLES, 1)
    trainer = trainer_of(lambda: nn.Sequential(nn.Linear(3, 4), middle(), nn.Linear(4, 1)), samples)
    features, labels = trainer.minibatch(0)
    module = trainer.module
    shapes = {name: parameter.shape for name, parameter in module.named_parameters()}
    d = sum(shape.numel() for shape in shapes.values())

    def loss(vector):
        parts = torch.split(vector, [shape.numel() for shape in shapes.values()])
        own = {name: part.view(shape) for (name, shape), part in zip(shapes.items(), parts, strict=True)}
        return functional.mse_loss(functional_call(module, own, (features,)), labels)

    start = trainer.vector[:d]
    hessian = torch.autograd.functional.hessian(loss, start)
    trainer.adopt(torch.cat([start, torch.eye(d).flatten(), torch.ones(1)]))
    assert torch.allclose(trainer.step(0)[d:-1].view(d, d), 2 * torch.eye(d) - hessian, atol=1e-4)


@pytest.mark.long
def test_nodes_whose_costs_differ_in_scale_solve_their_problem_together():
    """Steps of K by each node's own norm would lead to the inverse of another matrix, and θ to infinity."""
    features, labels = regression()
    scales = torch.tensor([1, 1, 1, 4, 4]).repeat_interleave(SAMPLES).unsqueeze(1)
    nodes = [
        trainer_of(linear, (scales[own] * features[own], scales[own] * labels[own]), shared=False)
        for own in torch.arange(NODES * SAMPLES).split(SAMPLES)
    ]
    for step in range(70):
        agreed = torch.stack([node.step(step) for node in nodes]).mean(0)
        for node in nodes:
            node.adopt(agreed)
    assert max(node.evaluate().loss for node in nodes) < 1e-9


@pytest.mark.long
@pytest.mark.parametrize("lie", [slice(FEATURES), slice(FEATURES, None)], ids=["model", "preconditioner"])
def test_ill_conditioned_problem_is_solved_despite_a_liar_in_either_part(lie):
    data = regression()
    locals_ = [
        LocalStep(trainer_of(linear, data, node=node), IPG, 1, 70, pytest.fail, aggregate_received)
        for node in range(NODES)
    ]
    for step in range(70):  # gradient descent takes 1,000
        rows = [local.train(step) for local in locals_]
        false = rows[0].copy()
        false[lie] *= -1
        rows[-1] = false
        for own, local in enumerate(locals_[:-1]):
            local.trainer.adopt(torch.from_numpy(local.mix(step, 0, rows, own)[0]))
    assert max(local.trainer.evaluate().loss for local in locals_[:-1]) < 1e-10


def test_micro_batches_have_the_step_of_the_whole_batch():
    one, four = (trainer_of(linear, data, parts=parts) for data in [regression()] for parts in (1, 4))
    for step in range(3):
        assert torch.allclose(one.step(step), four.step(step), atol=1e-5)
        assert one.batch_loss == pytest.approx(four.batch_loss)
        one.adopt(agreed := one.step(step))
        four.adopt(agreed)


def test_restarted_trainer_repeats_its_steps():
    trainer, again = (trainer_of(linear, data) for data in [regression()] * 2)
    for step in range(3):
        trainer.adopt(trainer.step(step))
    again.restore(trainer.state())
    assert torch.equal(again.step(3), trainer.step(3))
    assert np.array_equal(again.vector, trainer.vector)


def test_what_cannot_be_preconditioned_is_refused():
    many = (torch.zeros(SAMPLES * NODES, 2001), torch.zeros(SAMPLES * NODES, 1))
    with raises("recipe.model-too-large"):
        trainer_of(partial(linear, 2001), many)
    two_layers = lambda: nn.Sequential(nn.Linear(FEATURES, 2), nn.Linear(2, 1))  # noqa: E731
    with raises("recipe.no-personal-layers"):
        trainer_of(two_layers, regression(), personal="1")
    with raises("device.ipg-needs-one"):
        trainer_of(linear, regression(), device="cpu,cpu")
    with raises("conflict.clip-samples.hessian"):
        trainer_of(linear, regression(), clip_samples=1.0)
    for loss in (functional.l1_loss, lambda outputs, _: outputs.mean()):
        with raises("loss.no-curvature"):
            trainer_of(linear, regression(), loss).step(0)
    with raises("conflict.staleness.hessian"):
        build_recipe("ipg", Committee(NODES, 1), staleness=1)
