"""Defines `Task`, a model with its data, loss and metric, and builds the built-in and plug-in tasks.

Each built-in task has an entry in `registry.TASKS` and a builder in this module.
"""

import math
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, replace
from functools import cache, cached_property, wraps
from pathlib import Path

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional

from p2pnode.errors import ConfigError
from p2pnode.training.datasets.batches import Batch
from p2pnode.training.datasets.partition import Stream, part_size, partition, seed_sequence
from p2pnode.training.datasets.randomness import seeded
from p2pnode.training.datasets.samples import Samples
from p2pnode.training.evaluation.metrics import Metric
from p2pnode.training.evaluation.scoring import BatchLoss
from p2pnode.training.optimizers.descent import MakeOptimiser
from p2pnode.training.parameters import weights
from p2pnode.training.parameters.flat_model import exchanged_parameters
from p2pnode.training.tasks import registry
from p2pnode.training.tasks.builtin_data import LABELS, load
from p2pnode.training.tasks.regression import linear, regression_data, within_epsilon

type Tamper = Callable[[nn.Module, Batch, Batch], tuple[Batch, Batch]]


@dataclass(frozen=True, eq=False)
class Task:
    """Holds what a node trains: a model with its data, loss and metric. Every member of a network builds the same task.

    Attributes:
        factory: A function that makes the module on the CPU, initialised from the global random generators.
        loss: A function of (outputs, labels) that returns the mean loss over the batch, a differentiable scalar.
        metric: A function of the test samples' (outputs, labels) that returns the model's quality as a number. None
            means the accuracy; see `scoring`.
        in_order: True if node i holds the i-th of equal, consecutive parts of the training set. Otherwise `partition`
            splits the training set.
        shared: True if all nodes have this training set, and each trains on a part of it. False if the data are this
            node's own.
        channels_last: True if the features are images that may be stored in torch's channels-last format. On a CPU,
            convolutions then take two thirds of the time. A module that calls `view` on a convolution's output cannot
            take this format.
        optimiser: A function that makes the optimizer for the local steps; see `MakeOptimiser`. None means SGD with
            Polyak momentum.
        tamper: A function of (module, features, labels) that returns the batch on which the node trains instead.
            Attacks on a node's data use it. The module holds the present parameters. None leaves each batch as it is.
        personal: The comma-separated names of the layers that each site keeps to itself, or None if there are none.
        penalty: A function that takes the (d,) parameter vector θ and returns the gradient of a penalty on it. That
            gradient is added after clipping. None means no penalty.
        class_shares: A function that returns how many samples of each class the network has, if the members agree on
            these counts; see `balance`.
        draws_from: The rows of `train` from which a Byzantine node draws its batches, or None for the node's part.
        steer: A Byzantine node's function of (θ, gradient) that takes each local step in place of the optimizer.
        may_balance: False for a Byzantine node that ignores the genesis' setting `balance`.
        adds_noise: False for a Byzantine node that omits the noise which the genesis' setting `privacy` requires.
        default_gpu: True if the user had made a GPU torch's default device when the task was made; see `defaults_on`.
        persons: For each training sample, a number that the samples of one person share. A private run then protects
            persons, and takes one sample of each person that it draws. None means that each sample counts by itself.
        has_empty_test: True if the user's test data have no samples. The node then scores no model, and `test` is
            `train`.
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
    default_gpu: bool = False
    draws_from: Tensor | None = None
    steer: Callable[[Tensor, Tensor], None] | None = None
    has_empty_test: bool = False
    persons: Tensor | None = None

    def units(self, indices: Tensor) -> int:
        """Returns how many persons these training samples have, or their own number if the task names no persons."""
        return len(indices if self.persons is None else torch.unique(self.persons[indices]))

    @property
    def is_built_in(self) -> bool:
        """Whether the model and the loss are the project's own, so that a step needs no seeds and no checks."""
        return self.name in registry.TASKS

    def defaults_on(self, device: torch.device) -> AbstractContextManager[object]:
        """Returns the context in which the model and the loss run if the model is on this device.

        `torch.set_default_device` holds only in the thread that called it, but a node has threads of its own. Code that
        relies on a default GPU therefore gets the current device of the model's kind as its default.
        """
        return torch.device(device.type) if self.default_gpu else nullcontext()

    def part(self, node: int, nodes: int, seed: int, alpha: float | None) -> Tensor:
        """Returns the indices of the training samples on which one node trains.

        If the data are the node's own, these are all samples. Otherwise they are the node's part of the shared set.

        Args:
            node: The node's index, from 0 to `nodes` − 1.
            alpha: The Dirichlet concentration for a non-IID split by labels, or None; see `partition`.

        Raises:
            ConfigError: A number is out of range, or `alpha` is given for a task whose split is fixed.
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
            return torch.arange(len(self.train), device="cpu")
        size = part_size(len(self.train), node, nodes)
        return torch.arange(node * size, (node + 1) * size, device="cpu")

    def model(self, seed: int) -> nn.Module:
        """Returns a new module with the initial weights for this seed; see `initial`."""
        return initial(self.factory, seed)

    def starting(self, given: Mapping[str, Tensor], source: str | Path) -> Task:
        """Returns a copy of the task whose model starts from the weights `given`.

        The weights are loaded each time a model is made. If they do not fit, that error names `source` as their origin.
        """
        return replace(self, factory=lambda: weights.load_weights(self.factory(), given, source))

    @cached_property
    def dimension(self) -> int:
        """Returns d, the number of scalar parameters that nodes exchange. Frozen and personal parameters do not
        count.
        """
        return sum(parameter.numel() for parameter in exchanged_parameters(self.model(seed=0), self.personal).values())


def initial(factory: Callable[[], nn.Module], seed: int) -> nn.Module:
    """Calls the factory with seeded randomness, and returns its module.

    The module is made on the CPU. The global random generators are unchanged afterwards. Its bits may depend on the
    processor, except for built-in tasks and tables, so the weights of all other tasks travel with their network.
    """
    with seeded(seed_sequence(seed, Stream.INITIALISATION), torch.device("cpu")):
        return factory()


def _drawn_exactly(factory: Callable[[], nn.Module]) -> Callable[[], nn.Module]:
    """Makes a factory of linear and convolutional layers return the same bits on every processor.

    Torch draws their weights as 2bx − b, where x is a random multiple of 2⁻²⁴ and b is 1/√fan-in. It rounds once on a
    processor with fused multiply-add, and twice on others. This draws the same x again and rounds once, since float64
    holds the exact value. So the weights are torch's own on processors with AVX2, and on aarch64.
    """

    @wraps(factory)
    def make() -> nn.Module:
        with torch.random.fork_rng(devices=[]):
            module = factory()
        for layer in nn.Module.modules(module):
            for parameter in nn.Module.parameters(layer, recurse=False):
                assert isinstance(layer, nn.Linear | nn.Conv2d)
                bound = np.float32(1 / math.sqrt(layer.weight[0].numel()))
                drawn = torch.rand(parameter.shape, dtype=torch.float32, device="cpu").numpy().astype(np.float64)
                parameter.data = torch.from_numpy(((2 * drawn - 1) * bound).astype(np.float32)).to(parameter)
        return module

    return make


@_drawn_exactly
def digits_network() -> nn.Module:
    """Returns the model of the task `digits`: a 64-64-10 MLP with ReLU and 4,810 parameters.

    It maps (batch, 64) features to (batch, 10) logits.
    """
    return nn.Sequential(nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, LABELS))


@_drawn_exactly
def lenet() -> nn.Module:
    """Returns the convolutional network of MoNNA's MNIST experiments, which has 431,080 parameters.

    It maps (batch, 1, 28, 28) images to (batch, 10) logits.

    The published code has a log-softmax and the negative log-likelihood; the cross-entropy of the logits is the same
    number. That code also applies ReLU before pooling. The order does not change outputs or gradients, and ours needs a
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


@_drawn_exactly
def colour_lenet() -> nn.Module:
    """Returns a LeNet-5 for colour images with 62,006 parameters, as in PyTorch's tutorial on CIFAR-10.

    It maps (batch, 3, 32, 32) images to (batch, 10) logits.
    """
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


@_drawn_exactly
def perceptron() -> nn.Module:
    """Returns the 784-100-10 MLP of the experiments in arXiv 2003.00010, which has 79,510 parameters.

    It maps (batch, 1, 28, 28) images to (batch, 10) logits.
    """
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
    """Returns the built-in or plug-in task with this name, with its data loaded from `data_dir`.

    Each process builds a task only once and caches it, so that forked nodes share the data.

    Raises:
        ConfigError: The task is unknown, its plug-in is invalid, or its data are missing or damaged.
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
