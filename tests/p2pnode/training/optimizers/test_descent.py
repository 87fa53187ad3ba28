import pytest
import torch
from torch import nn
from torch.nn import functional
from torch.optim import SGD, AdamW, lr_scheduler
from torch.optim.swa_utils import update_bn

from p2pnode.config.genesis import Training
from p2pnode.config.recipe import Recipe, build_recipe
from p2pnode.protocols.committee import Committee
from p2pnode.training.optimizers.descent import PolyakMomentum
from p2pnode.training.tasks.user_task import make_task
from p2pnode.training.trainer import CALIBRATION_BATCHES, Trainer
from tests.raising import raises

X = torch.randn(120, 4, generator=torch.Generator().manual_seed(0))
SCHEDULE = Training(steps=50, local_batch=10, momentum=0.9, lr=0.05)


@pytest.fixture(autouse=True)
def _one_thread():
    torch.set_num_threads(1)


def net():
    return nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 2))


def adamw(module):
    """Two groups of parameters, weight decay and a schedule."""
    groups = [{"params": module[0].parameters(), "lr": 0.02}, {"params": module[2].parameters(), "weight_decay": 0.1}]
    optimiser = AdamW(groups, lr=0.01, weight_decay=0.01)
    return optimiser, lr_scheduler.CosineAnnealingLR(optimiser, 50)


def a_trainer(optimiser=adamw, *, factory=net, recipe=Recipe("", ()), **options):  # noqa: B008  immutable
    task = make_task("mine", factory, (X, (X.sum(1) > 0).long()), functional.cross_entropy, optimiser=optimiser)
    schedule = SCHEDULE.model_copy(update={"clip": options.pop("clip", None)})
    return Trainer(task, torch.arange(len(X)), 3, 0, schedule, recipe, "cpu", **options)


def advance(trainer, steps):
    for t in steps:
        trainer.adopt(trainer.step(t))


@pytest.mark.long
@pytest.mark.parametrize("local_steps", [1, 5])
def test_steps_of_one_node_are_those_of_a_plain_loop(local_steps):
    trainer = a_trainer(recipe=Recipe("", (), local_steps=local_steps), clip=0.5)
    module = trainer._task.model(3)
    optimiser, schedule = adamw(module)
    for t in range(50):
        features, labels = trainer.minibatch(t)
        optimiser.zero_grad()
        functional.cross_entropy(module(features), labels).backward()
        nn.utils.clip_grad_norm_(module.parameters(), 0.5)
        optimiser.step()
        schedule.step()
    advance(trainer, range(50 // local_steps))
    torch.testing.assert_close(trainer.vector, nn.utils.parameters_to_vector(module.parameters()).detach())


class Alternating(nn.Module):
    """Uses its second layer for some batches only, as layer dropout and several tasks do."""

    def __init__(self):
        super().__init__()
        self.first, self.second, self.third = nn.Linear(4, 4), nn.Linear(4, 4), nn.Linear(4, 2)

    def forward(self, x):
        hidden = self.first(x)
        return self.third(self.second(hidden) if x.sum() > 0 else hidden)


@pytest.mark.long
def test_layer_that_a_batch_does_not_use_keeps_its_weights():
    trainer = a_trainer(lambda module: AdamW(module.parameters(), lr=0.01, weight_decay=0.5), factory=Alternating)
    module = trainer._task.model(3)
    optimiser = AdamW(module.parameters(), lr=0.01, weight_decay=0.5)
    unused = 0
    for t in range(20):
        features, labels = trainer.minibatch(t)
        optimiser.zero_grad()
        functional.cross_entropy(module(features), labels).backward()
        unused += module.second.weight.grad is None
        optimiser.step()
    assert 5 < unused < 15
    advance(trainer, range(20))
    torch.testing.assert_close(trainer.vector, nn.utils.parameters_to_vector(module.parameters()).detach())


@pytest.mark.long
def test_model_with_batch_norm_equals_a_plain_loop_bit_for_bit():
    def factory():
        return nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.ReLU(), nn.Linear(8, 2))

    def sgd(module):
        return SGD(module.parameters(), lr=0.1, momentum=0.9)

    trainer = a_trainer(sgd, factory=factory)
    module = trainer._task.model(3)
    optimiser = sgd(module)
    for t in range(50):
        features, labels = trainer.minibatch(t)
        optimiser.zero_grad()
        functional.cross_entropy(module(features), labels).backward()
        optimiser.step()
    update_bn([trainer.minibatch(t)[0] for t in range(CALIBRATION_BATCHES)], module)
    advance(trainer, range(50))
    trainer.calibrate()
    torch.testing.assert_close(trainer.module.state_dict(), module.state_dict(), rtol=0, atol=0)


def test_low_precision_parameters_are_trained_in_float32():
    """Steps of 1e-4 are lost in a bfloat16 weight near 1."""

    def factory():
        module = nn.Linear(4, 2).bfloat16()
        nn.init.ones_(module.weight)
        return module

    def make(module):
        return torch.optim.Adagrad(module.parameters(), lr=1e-4)  # has state before the first step

    task = make_task("low", factory, (X.bfloat16(), (X.sum(1) > 0).long()), functional.cross_entropy, optimiser=make)
    trainer = Trainer(task, torch.arange(len(X)), 3, 0, SCHEDULE, device="cpu")
    first = trainer.vector
    advance(trainer, range(5))
    moved = (trainer.vector - first)[:8].abs()
    assert ((moved > 1e-4) & (moved < 5e-4)).all()
    assert {parameter.dtype for parameter in trainer.module.parameters()} == {torch.bfloat16}


def test_abandoned_step_leaves_no_trace_and_a_restart_repeats_the_next():
    trainer = a_trainer()
    advance(trainer, range(3))
    state = trainer.state()
    trainer.step(7)
    assert torch.equal(trainer.state()["optimiser"], state["optimiser"])
    expected = trainer.step(3)
    assert torch.equal(trainer.step(3), expected)
    restarted = a_trainer()
    restarted.step(9)
    restarted.restore(state)
    assert torch.equal(restarted.step(3), expected)


def test_schedule_follows_the_networks_steps_though_the_node_missed_some():
    def warm(module):
        optimiser = SGD(module.parameters(), lr=1.0)
        return optimiser, lr_scheduler.LambdaLR(optimiser, lambda number: float(number >= 6))

    trainer = a_trainer(warm)
    assert torch.equal(trainer.step(5), trainer.vector)
    assert not torch.equal(trainer.step(6), trainer.vector)


def test_changed_optimiser_starts_afresh_on_the_saved_model():
    def sgd(lr, momentum):
        return lambda module: SGD(module.parameters(), lr=lr, momentum=momentum)

    before = a_trainer(sgd(0.1, 0.9))
    advance(before, range(3))
    for make in (sgd(0.2, 0.9), adamw, None):
        changed, fresh = a_trainer(make), a_trainer(make)
        changed.restore(before.state())
        fresh.adopt(before.vector)
        assert torch.equal(changed.step(3), fresh.step(3))


class Forgetful(SGD):
    """Keeps a part of its state to itself."""

    taken = 0

    def step(self, closure=None):
        self.taken += 1
        self.param_groups[0]["lr"] = 0.1 / self.taken
        return super().step(closure)


@pytest.mark.parametrize(
    ("make", "code", "named"),
    [
        (AdamW([nn.Parameter(X)]), "optimizer.wrong-type", " AdamW"),
        (lambda _: None, "optimizer.wrong-type", "NoneType"),
        (lambda _: AdamW([nn.Parameter(X)]), "optimizer.foreign-parameters", ""),
        (lambda module: AdamW(module[2].parameters()), "optimizer.missing-parameters", r" 2 .* 0\.weight"),
        (lambda module: torch.optim.LBFGS(module.parameters()), "optimizer.trial-failed", "LBFGS .* 50 .*closure"),
        (lambda module: (one := SGD(module.parameters()), one), "optimizer.more-than-one", ""),
        (
            lambda module: (one := SGD(module.parameters()), lr_scheduler.OneCycleLR(one, 1, 48)),
            "optimizer.trial-failed",
            "OneCycleLR .* 50 .* 48",
        ),
        (lambda module: Forgetful(module.parameters()), "optimizer.not-reproducible", r"Forgetful .*state_dict\(\)"),
    ],
)
def test_unsuitable_optimiser_is_refused(make, code, named):
    with raises(code, match=f"^optimiser: .*{named}") as refusal:
        a_trainer(make)
    assert refusal.value.remedy


def test_frozen_parameters_may_be_among_those_of_the_optimiser():
    def frozen():
        module = net()
        module[0].requires_grad_(False)
        return module

    trainer = a_trainer(factory=frozen)
    weight = trainer.module[0].weight.clone()
    advance(trainer, range(2))
    assert torch.equal(trainer.module[0].weight, weight)


@pytest.mark.parametrize("name", ["resam", "learn", "guanyu"])
def test_recipes_that_agree_on_gradients_refuse_an_own_optimiser(name):
    recipe = build_recipe(name, Committee(3, 0))
    a_trainer(None, recipe=recipe)
    with raises("recipe.no-local-steps", match=rf"{name} .*\(dsgd, trimmed, "):
        a_trainer(recipe=recipe)


@pytest.mark.parametrize(("cooldown", "shares"), [(0, [4] * 8), (0.5, [4, 4, 4, 4, 4, 3, 2, 1])])
def test_cooldown_lowers_the_rate_linearly_in_the_last_local_steps(cooldown, shares):
    schedule = Training(steps=4, local_batch=1, momentum=0.0, lr=4.0, lr_cooldown=cooldown)
    optimiser = PolyakMomentum(schedule, Recipe("", (), local_steps=2), torch.zeros(1))
    assert [-float(optimiser.descend(torch.zeros(1), torch.ones(1), number)) for number in range(8)] == shares
