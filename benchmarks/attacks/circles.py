"""A thousand nodes that learn in circles, some of them Byzantine, beside plain averaging among all without any.

No message is sent: the honest models are rows of one tensor. The neighbours, the slices, the samples of each node and
the aggregation rule are those of real nodes. The Byzantine nodes know everything, and send what is worst for a trimmed
mean: numbers beyond all others, against the direction in which the honest nodes move.
"""

from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Annotated

import torch
import typer
from torch import Tensor, nn
from torch.func import functional_call, vmap
from torch.nn.functional import avg_pool2d
from torch.optim.lr_scheduler import LambdaLR

from benchmarks.app import AsJson, DataDir, Quick, app, report, run_length, tracked
from p2pnode.aggregation import aggregate
from p2pnode.config.recipe import build_recipe
from p2pnode.protocols.committee import Committee
from p2pnode.protocols.header import PeerId
from p2pnode.training.datasets.partition import batch
from p2pnode.training.datasets.samples import Samples
from p2pnode.training.tasks.task import Task, build

ALPHA = 1.0
"""The label proportions of each node are drawn from Dirichlet(ALPHA, …, ALPHA)."""

MOMENTUM, LR, LR_DECAY_EVERY = 0.9, 0.05, 50
"""Of all networks. Step t has the rate LR / (1 + ⌊t / LR_DECAY_EVERY⌋), as nodes that learn MNIST."""

FAR = 1000.0
"""Size of each number that a Byzantine node sends."""

_NODES_AT_ONCE = 50
"""Nodes that are evaluated, or aggregate, together: more need more memory."""


@dataclass(frozen=True, slots=True)
class Plan:
    """What to train.

    Args:
        nodes: all members.
        byzantine: how many of them are, in the network of circles.
        circle: neighbours of each node.
        slices: parts of the model, of which a step exchanges one.
        gradients: steps that take a gradient.
        samples: in a mini-batch of one node.
    """

    nodes: int
    byzantine: int
    circle: int
    slices: int
    gradients: int
    samples: int


MNIST = Plan(nodes=1000, byzantine=55, circle=64, slices=16, gradients=300, samples=20)
DIGITS = Plan(nodes=60, byzantine=3, circle=24, slices=4, gradients=200, samples=16)
QUICK_GRADIENTS = 40


@dataclass(frozen=True, slots=True)
class Row:
    """A network at the end of its training.

    Args:
        vectors: that a node sends in a step, each as long as the model.
        worst, mean: accuracy of the honest nodes.
        relative: `worst`, divided by that of the network in which all average.
    """

    exchange: str
    nodes: int
    byzantine: int
    steps: int
    vectors: float
    worst: float
    mean: float
    relative: float


def small_mnist(data_dir: Path) -> Task:
    """MNIST with images of 14x14 pixels, for a 196-32-10 perceptron: 6,634 parameters."""

    def halved(samples: Samples) -> Samples:
        features, labels = samples.take(torch.arange(len(samples)))
        return Samples((avg_pool2d(features, 2).flatten(1), labels))

    def network() -> nn.Module:
        return nn.Sequential(nn.Linear(196, 32), nn.ReLU(), nn.Linear(32, 10))

    task = build("mnist", data_dir)
    return replace(task, factory=network, train=halved(task.train), test=halved(task.test))


@app.command("circles")
def compare(
    data_dir: DataDir = None,
    seed: Annotated[int, typer.Option(min=0, help="Seed of the models, the samples and the neighbours.")] = 0,
    quick: Quick = False,
    as_json: AsJson = False,
) -> None:
    """Train 1,000 nodes of which 55 are Byzantine in circles of 64, and compare them with plain averaging."""
    if data_dir is None:
        plan, task = DIGITS, build("digits", None)
    else:
        plan, task = MNIST, small_mnist(data_dir)
    if quick:
        plan = replace(plan, gradients=QUICK_GRADIENTS)
    report(measure(task, plan, seed), as_json, f"Nodes that learn {task.name}, and their accuracy")


def measure(task: Task, plan: Plan, seed: int) -> Iterator[Row]:
    """A row for plain averaging among all, without Byzantine nodes, and one for circles with them."""
    averaging = Averaging(task, plan, seed)
    worst, mean = averaging.train()
    yield Row("all, plain mean", plan.nodes, 0, averaging.steps, plan.nodes - 1, worst, mean, 1.0)
    circles = Circles(task, plan, seed)
    least, mean = circles.train()
    vectors = plan.circle / plan.slices
    yield Row("circles", plan.nodes, plan.byzantine, circles.steps, vectors, least, mean, least / worst)


class Averaging:
    """Honest nodes, which after each gradient take the mean of all models.

    Attributes:
        models: (honest nodes, d), float32.
        steps: of the whole run.
    """

    def __init__(self, task: Task, plan: Plan, seed: int, byzantine: int = 0) -> None:
        honest = plan.nodes - byzantine
        self.steps = plan.gradients
        self._task, self._plan, self._seed = task, plan, seed
        self._module = task.model(seed)
        self._parts = [task.part(node, plan.nodes, seed, ALPHA) for node in range(honest)]
        first = nn.utils.parameters_to_vector(self._module.parameters()).detach()
        self.models = first.repeat(honest, 1).requires_grad_()
        self._optimiser = torch.optim.SGD([self.models], LR, MOMENTUM)
        self._schedule = LambdaLR(self._optimiser, lambda step: 1 / (1 + step // LR_DECAY_EVERY))

    def train(self) -> tuple[float, float]:
        """Take all steps. Returns the accuracy of the worst honest node, and their mean."""
        for step in tracked(range(self.steps), lambda step: f"{type(self).__name__}, step {step} of {self.steps}"):
            if step < self._plan.gradients:
                self._descend(step)
            with torch.no_grad():
                self.exchange(step)
        accuracies = self._accuracies()
        return accuracies.min().item(), accuracies.mean().item()

    def exchange(self, _step: int) -> None:
        """Replace all models by their mean."""
        self.models.copy_(self.models.mean(0).expand_as(self.models))

    def _descend(self, step: int) -> None:
        """Move each model along the gradient of its node's mini-batch."""
        size = self._plan.samples
        drawn = [part[batch(len(part), size, self._seed, node, step)] for node, part in enumerate(self._parts)]
        features, labels = self._task.train.take(torch.cat(drawn))
        losses = vmap(lambda model, x, y: self._task.loss(self._outputs(model, x), y))(
            self.models, features.unflatten(0, (-1, size)), labels.unflatten(0, (-1, size))
        )
        self._optimiser.zero_grad()
        torch.autograd.backward(losses.sum())
        self._optimiser.step()
        self._schedule.step()

    def _outputs(self, model: Tensor, features: Tensor) -> Tensor:
        """The outputs of the model with these parameters, (d,)."""
        named = dict(self._module.named_parameters())
        parts = torch.split(model, [parameter.numel() for parameter in named.values()])
        values = {name: part.view(named[name].shape) for name, part in zip(named, parts, strict=True)}
        outputs: Tensor = functional_call(self._module, values, (features,))
        return outputs

    @torch.no_grad()
    def _accuracies(self) -> Tensor:
        """Of each honest node, on all test samples."""
        features, labels = self._task.test.take(torch.arange(len(self._task.test)))
        classes = vmap(lambda model: self._outputs(model, features).argmax(1))
        return torch.cat(
            [(classes(some) == labels).float().mean(1) for some in torch.split(self.models, _NODES_AT_ONCE)]
        )


class Circles(Averaging):
    """Honest nodes, each of which takes the trimmed mean of its circle, one slice of the model in each step."""

    def __init__(self, task: Task, plan: Plan, seed: int) -> None:
        super().__init__(task, plan, seed, plan.byzantine)
        self.steps = run_length(plan.gradients, plan.slices)
        self._members = Committee(plan.nodes, plan.byzantine)
        self._recipe = build_recipe("circles", self._members, circle=plan.circle, slices=plan.slices)
        self._before = self.models[0].detach().clone()

    def exchange(self, step: int) -> None:
        """Replace a slice of each model by the aggregate of its node's circle."""
        seed = b"%d" % self._seed
        where = self._recipe.slice_at(step, len(self._before))
        sent = self.models[:, where].clone()
        mean = sent.mean(0)
        false = FAR * (self._before[where] - mean).sign()
        self._before[where] = mean
        rows = torch.cat([sent, false.expand(self._plan.byzantine, -1)])
        circles = [self._recipe.circle_of(PeerId(node), self._members, seed, step) for node in range(len(sent))]
        members = torch.tensor([list(circle.members) for circle in circles])
        for begin in range(0, len(sent), _NODES_AT_ONCE):
            nodes = slice(begin, begin + _NODES_AT_ONCE)
            received = rows[members[nodes].T]  # (circle, nodes, length): the rule acts on each number alone
            mixed = aggregate("trimmed-mean", received.flatten(1), f=circles[0].f)
            self.models[nodes, where] = mixed.view(-1, rows.shape[1])
