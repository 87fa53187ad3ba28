"""What would train wrongly without an error is refused before the first step. Harmless state is not."""

import weakref
from dataclasses import replace

import pytest
import torch
from torch import nn
from torch.nn import functional

from p2pnode.config.genesis import Training
from p2pnode.errors import TrainingError
from p2pnode.training.rehearsal import rehearse, require_no_memory
from p2pnode.training.tasks.task import build
from p2pnode.training.trainer import Trainer
from tests.raising import raises

pytestmark = pytest.mark.long


SCHEDULE = Training(steps=1, local_batch=16, momentum=0.0, lr=0.1)


class Stateful(nn.Module):
    """Calls a function with itself and the features before and after its layers."""

    def __init__(self, before=lambda net, x: x, after=lambda net, x: x):
        super().__init__()
        self.layers, self.frozen = nn.Linear(64, 10), nn.Linear(64, 64).requires_grad_(False)
        self.norm = nn.BatchNorm1d(64)
        self.register_buffer("centre", torch.zeros(64))
        self.seen, self.before, self.after = 0, before, after

    def forward(self, x):
        return self.after(self, self.layers(self.norm(self.before(self, x))))


def trainer(change, device="cpu", **options):
    return Trainer(
        replace(build("digits", None), **change), torch.arange(100), 0, 0, SCHEDULE, device=device, **options
    )


def moving_centre(net, x):
    if net.training:
        net.centre.data.mul_(0.9).add_(0.1 * x.mean(0))
    return x - net.centre


def replaced_buffer(net, x):
    net.centre = x.mean(0) if net.training else net.centre
    return x - net.centre


def for_evaluation_only(net, x):
    if net.training:
        net.centre += x.mean(0)
        return x - x.mean(0)
    return x - net.centre


def moving_teacher(net, x):
    if net.training:
        net.frozen.weight.data.lerp_(net.layers.weight[0], 0.01)
    return net.frozen(x)


def first_batch(net, x):
    net.seen = net.seen or float(x.std())
    return x / net.seen


def pass_count(net, x):
    net.seen += 1
    return x / net.seen


REMEMBERING = {
    moving_centre: "centre",
    replaced_buffer: "centre",
    for_evaluation_only: "centre",
    moving_teacher: "frozen.weight",
    pass_count: "a value that is no parameter",
}


@pytest.mark.parametrize(("before", "named"), REMEMBERING.items(), ids=lambda one: getattr(one, "__name__", ""))
def test_state_that_decides_the_loss_is_refused(before, named):
    with raises("model.hidden-state", match=f"^model: .* {named},"):
        rehearse(trainer({"factory": lambda: Stateful(before)}))


def rotary_cache(net, x):
    if net.seen < len(x):
        net.seen, net.centre = len(x), torch.arange(64).cos()
    return x + net.centre


def reset_in_each_pass(net, x):
    net.centre.zero_()
    for _ in range(3):
        net.centre.data.add_(x.mean(0))
    return x - net.centre


def counter(net, x):
    net.centre += 1
    return x


def in_place(net, x):
    return x.mul_(2)


@pytest.mark.parametrize("before", [rotary_cache, reset_in_each_pass, counter, in_place], ids=lambda one: one.__name__)
def test_caches_and_states_that_each_pass_resets_are_accepted(before):
    one = trainer({"factory": lambda: Stateful(before)})
    kept = {name: tensor.clone() for name, tensor in one.module.norm.state_dict().items()}
    rehearse(one)
    assert all(torch.equal(tensor, kept[name]) for name, tensor in one.module.norm.state_dict().items())


def test_state_of_another_device_is_found():
    def after(net, x):
        net.seen += len(x) == 5  # the other devices' parts
        return x * net.seen

    with raises("model.hidden-state", match="a value that is no parameter"):
        rehearse(trainer({"factory": lambda: Stateful(after=after)}, "cpu,cpu,cpu"))


def test_trainable_weights_outside_the_model_are_refused():
    temperature = nn.Parameter(torch.ones(1))

    def learned(outputs, labels):
        return functional.cross_entropy(outputs * temperature, labels)

    def penalised(outputs, labels):
        point = torch.ones(3, requires_grad=True)
        (slope,) = torch.autograd.grad(point.square().sum(), point, create_graph=True)
        return functional.cross_entropy(outputs, labels) + slope.sum()

    unregistered = [nn.Linear(10, 10)]
    require_no_memory(trainer({"loss": penalised}), 0)
    for change in ({"loss": learned}, {"factory": lambda: Stateful(after=lambda _, x: unregistered[0](x))}):
        with raises("loss.weight-outside-model"):
            rehearse(trainer(change))


def test_class_weights_of_the_loss_are_accepted_and_count():
    weights = torch.linspace(0.1, 2, 10)
    one = trainer({"loss": nn.CrossEntropyLoss(weight=weights)})
    rehearse(one)
    features, labels = one.minibatch(0)
    places = functional.cross_entropy(one.module(features).detach(), labels, reduction="none")
    expected = (places * weights[labels]).sum() / weights[labels].sum()
    one.step(0)
    assert one.batch_loss == pytest.approx(float(expected), rel=1e-5)


def test_metric_is_tried_with_few_samples_and_then_with_all():
    def needing(samples):
        def metric(_, labels):
            sizes.append(len(labels))
            if len(labels) < samples:
                raise ValueError("too few")
            return 1

        return {"metric": metric}

    sizes = []
    rehearse(trainer(needing(1)))
    rehearse(trainer(needing(300)))
    assert sizes == [200, 200, 360]
    with raises("metric.failed", match="metric: .*ValueError: too few"):
        rehearse(trainer(needing(361)))
    with raises("metric.missing"):
        rehearse(trainer({"loss": lambda outputs, _: outputs.square().mean()}))


def test_non_scalar_loss_is_refused():
    with pytest.raises(TrainingError, match=r"the loss has shape \(16,\). Remedy: "):
        rehearse(trainer({"loss": lambda outputs, _: outputs.sum(1)}))


def test_loss_that_compares_each_output_with_all_labels_is_refused():
    """Outputs (batch, 1) and labels (batch,) broadcast to (batch, batch)."""

    def squares(outputs, labels):
        return functional.mse_loss(outputs[:, :1], labels.float())

    with pytest.raises(UserWarning, match="Please ensure they have the same size"):
        rehearse(trainer({"loss": squares, "metric": lambda outputs, labels: 0.0}))


def test_loss_without_a_gradient_is_refused():
    wrong = {"loss": lambda outputs, labels: (outputs.argmax(1) != labels).float().mean()}
    with raises("loss.no-gradient"):
        require_no_memory(trainer(wrong), 0)


def test_loss_that_fails_in_evaluation_mode_alone_is_refused_with_that_reason():
    """Inception has auxiliary outputs in training, and detectors have losses there and boxes in evaluation."""
    model = {"factory": lambda: Stateful(after=lambda net, x: (x, x) if net.training else x)}
    loss = {"loss": lambda outputs, labels: functional.cross_entropy(outputs[0], labels)}
    with pytest.raises((ValueError, RuntimeError), match=r"returns in evaluation mode\. Remedy: "):  # by torch's age
        rehearse(trainer(model | loss))


def test_failing_loss_is_reported_with_the_batch():
    column = {"loss": lambda outputs, labels: functional.cross_entropy(outputs, labels[:, None])}
    with pytest.raises(
        RuntimeError, match=r"given torch.float32 \(16, 64\), and the loss labels of torch.int64 \(16,\)"
    ):
        rehearse(trainer(column))


def test_rehearsal_holds_one_graph_at_a_time_and_copies_no_frozen_weight():
    graphs, alive = weakref.WeakSet(), []

    def mark(net, x):
        alive.append(len(graphs))
        x.grad_fn.metadata["mark"] = token = nn.Identity()
        graphs.add(token)
        return x

    tried = trainer({"factory": lambda: Stateful(after=mark)})
    tried.module.register_buffer("base", base := torch.ones(2**22))
    with torch.profiler.profile(profile_memory=True, acc_events=True) as profile:
        require_no_memory(tried, 0)
    assert alive == [0] * 6
    assert 0 < max(event.cpu_memory_usage for event in profile.events()) < base.nbytes / 4
