"""A task: a model with its data, loss and metric. Built-in tasks have a row in `registry.TASKS` and a builder here."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from functools import cache, cached_property
from pathlib import Path
from typing import TypeAlias

import torch
from torch import Tensor, nn
from torch.nn import functional

from p2pnode.errors import ConfigError
from p2pnode.training.datasets.batches import Batch
from p2pnode.training.datasets.partition import Stream, part_size, partition, seed_sequence
from p2pnode.training.datasets.randomness import seeded
from p2pnode.training.datasets.samples import Samples
from p2pnode.training.evaluation.scoring import BatchLoss, Metric
from p2pnode.training.optimizers.descent import MakeOptimiser
from p2pnode.training.parameters import weights
from p2pnode.training.parameters.flat_model import exchanged_parameters
from p2pnode.training.tasks import registry
from p2pnode.training.tasks.builtin_data import LABELS, load
from p2pnode.training.tasks.regression import linear, regression_data, within_epsilon

Tamper: TypeAlias = Callable[[nn.Module, Batch, Batch], tuple[Batch, Batch]]


@dataclass(frozen=True, eq=False)
class Task:
    """What a node trains. Every member of a network builds the same task.

    Attributes:
        factory: makes the module on the CPU, initialised from the global randomness.
        loss: (outputs, labels) → the mean loss over the batch, a differentiable scalar.
        metric: (outputs, labels) of the test samples → the quality, a number. None: the accuracy; see `scoring`.
        in_order: whether node i holds the i-th of equal consecutive parts; else `partition` splits the training set.
        shared: whether all nodes have this training set and hold a part each; else the data are this node's own.
        channels_last: whether the features are images that may lie channels last. On a CPU, convolutions then take two
            thirds of the time. A module that calls `view` on a convolution's output cannot take them.
        optimiser: makes the optimiser of the local steps; see `MakeOptimiser`. None: SGD with Polyak momentum.
        tamper: (module, features, labels) → the batch that the node trains on instead, for attacks on its data. The
            module holds the present parameters. None: the batch as it is.
        personal: the part of the model that each node keeps to itself; see `exchanged_parameters`. None: no part.
        penalty: θ, (d,) → the gradient of a penalty on the weights, which is added after clipping. None: there is none.
        class_shares: returns the network's counts of the classes, if its members agree on them; see `balance`.
        may_balance: False for an attacker that ignores the genesis' `balance`.
        adds_noise: False for an attacker that ignores the noise of the genesis' `privacy`.
    """

    name: str
    factory: Callable[[], nn.Module]
    loss: BatchLoss
    metric: Metric | None
    train: Samples
    test: Samples
    in_order: bool = False
    shared: bool = True
    channels_last: bool = False
    optimiser: MakeOptimiser | None = None
    personal: str | None = None
    tamper: Tamper | None = None
    penalty: Callable[[Tensor], Tensor] | None = None
    class_shares: Callable[[], tuple[float, ...]] | None = None
    may_balance: bool = True
    adds_noise: bool = True

    def part(self, node: int, nodes: int, seed: int, alpha: float | None) -> Tensor:
        """The indices of one node's training samples; see `partition`.

        Raises:
            ConfigError: if a number is out of range.
        """
        if self.shared and not self.in_order:
            labels = range(len(self.train)) if alpha is None else self.train.labels
            return partition(labels, node, nodes, seed, alpha)
        if alpha is not None:
            raise ConfigError(
                f"alpha: {self.name} gives each node its own samples, without labels",
                remedy="leave it out",
                code="task.alpha-not-applicable",
            )
        if not self.shared:
            return torch.arange(len(self.train))
        size = part_size(len(self.train), node, nodes)
        return torch.arange(node * size, (node + 1) * size)

    def model(self, seed: int) -> nn.Module:
        """The common initial model; see `initial`."""
        return initial(self.factory, seed)

    def starting(self, given: Mapping[str, Tensor], source: str | Path) -> "Task":
        """The same task, with these initial weights; see `weights.load_weights`."""
        return replace(self, factory=lambda: weights.load_weights(self.factory(), given, source))

    @cached_property
    def dimension(self) -> int:
        """d, the number of exchanged parameters."""
        return sum(parameter.numel() for parameter in exchanged_parameters(self.model(seed=0), self.personal).values())


def initial(factory: Callable[[], nn.Module], seed: int) -> nn.Module:
    """Make a module on the CPU, bit for bit the same in every process. Global randomness is unchanged."""
    with seeded(seed_sequence(seed, Stream.INITIALISATION), torch.device("cpu")):
        return factory()


def digits_network() -> nn.Module:
    """A 64-64-10 perceptron with ReLU: 4,810 parameters, (batch, 64) → (batch, 10) logits."""
    return nn.Sequential(nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, LABELS))


def lenet() -> nn.Module:
    """The convolutional network of MoNNA's MNIST experiments: 431,080 parameters, (batch, 1, 28, 28) → (batch, 10)
    logits.

    The published code has a log-softmax and the negative log-likelihood; cross-entropy of the logits is the same
    number. It also applies ReLU before pooling. The order does not change outputs or gradients, and ours needs a
    quarter of the ReLUs.

    Source: MoNNA (arXiv 2209.10931), released experiments.
    """
    return nn.Sequential(
        nn.Conv2d(1, 20, kernel_size=5),  # 28x28 → 24x24
        nn.MaxPool2d(2),
        nn.ReLU(),
        nn.Conv2d(20, 50, kernel_size=5),  # 12x12 → 8x8
        nn.MaxPool2d(2),
        nn.ReLU(),
        nn.Flatten(),  # 50 channels of 4x4
        nn.Linear(800, 500),
        nn.ReLU(),
        nn.Linear(500, LABELS),
    )


def colour_lenet() -> nn.Module:
    """LeNet-5 for colour images, as in PyTorch's tutorial on CIFAR-10: 62,006 parameters, (batch, 3, 32, 32) →
    (batch, 10) logits."""
    return nn.Sequential(
        nn.Conv2d(3, 6, kernel_size=5),  # 32x32 → 28x28
        nn.MaxPool2d(2),
        nn.ReLU(),
        nn.Conv2d(6, 16, kernel_size=5),  # 14x14 → 10x10
        nn.MaxPool2d(2),
        nn.ReLU(),
        nn.Flatten(),  # 16 channels of 5x5
        nn.Linear(400, 120),
        nn.ReLU(),
        nn.Linear(120, 84),
        nn.ReLU(),
        nn.Linear(84, LABELS),
    )


def perceptron() -> nn.Module:
    """The 784-100-10 perceptron of arXiv 2003.00010's experiments: 79,510 parameters, (batch, 1, 28, 28) → (batch, 10)
    logits."""
    return nn.Sequential(nn.Flatten(), nn.Linear(784, 100), nn.ReLU(), nn.Linear(100, LABELS))


def _classifier(
    name: str, factory: Callable[[], nn.Module], images: str | None = None, *, channels_last: bool = False
) -> Callable[[Path | None], Task]:
    def build(data_dir: Path | None) -> Task:
        train, test = load(images or name, data_dir)
        return Task(name, factory, functional.cross_entropy, None, train, test, channels_last=channels_last)

    return build


def _regression(_data_dir: Path | None) -> Task:
    return Task("regression", linear, functional.mse_loss, within_epsilon, *regression_data(), in_order=True)


BUILDERS: dict[str, Callable[[Path | None], Task]] = {
    "digits": _classifier("digits", digits_network),
    "mnist": _classifier("mnist", lenet, channels_last=True),
    "mnist-mlp": _classifier("mnist-mlp", perceptron, images="mnist"),
    "fashion-mnist": _classifier("fashion-mnist", lenet, channels_last=True),
    "cifar10": _classifier("cifar10", colour_lenet, channels_last=True),
    "regression": _regression,
}


@cache
def build(name: str, data_dir: Path | None) -> Task:
    """Build a built-in or plug-in task with its data, once per process, so that forked nodes share the data.

    Raises:
        ConfigError: if the task is unknown, or its data are missing or damaged.
    """
    if name in BUILDERS:
        return BUILDERS[name](data_dir)
    registry.find(name)
    task = registry.plugin(name).build(data_dir)
    if not isinstance(task, Task):
        raise ConfigError(
            f"{registry.GROUP}: the plug-in {name!r} built a {type(task).__name__}, not a Task",
            remedy="fix or uninstall it",
            code="task.invalid-plugin",
        )
    return task
