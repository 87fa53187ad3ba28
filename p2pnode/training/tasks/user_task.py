"""Makes a task of a user's own model, data and loss, all of them unchanged.

`p2pnode.training.datasets.samples` describes the forms of data.
"""

import inspect
import re
from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path

import torch
from torch import nn
from torch.nn import functional

from p2pnode.errors import ConfigError
from p2pnode.extensions.user_code import describe_error, import_object, is_code_reference
from p2pnode.training.datasets.partition import Stream, seed_sequence
from p2pnode.training.datasets.randomness import seeded
from p2pnode.training.datasets.samples import Samples
from p2pnode.training.evaluation.scoring import BatchLoss, Metric
from p2pnode.training.optimizers.descent import MakeOptimiser
from p2pnode.training.parameters.flat_model import copied
from p2pnode.training.parameters.personal import Personal, personal_part
from p2pnode.training.tasks.registry import TASKS, TaskDefaults, find
from p2pnode.training.tasks.task import Task, build

_VAGUE = re.compile("((make|build|create|get|load)-)?(model|base)")
"""Names of functions that say nothing about their model."""


@dataclass(frozen=True, eq=False)
class UserTask:
    """A user's task as plug-ins have it, with `defaults` and `build`; or a model alone, without loss and training data.

    Args:
        factory: makes the module, initialised from the global randomness.
        loss, metric, shared, optimiser, personal: as in `Task`. No metric: the accuracy.
        train, test: as in `task`. No test data: the training data.
    """

    defaults: TaskDefaults
    factory: Callable[[], nn.Module]
    loss: BatchLoss | None = None
    metric: Metric | None = None
    train: object = None
    test: object = None
    shared: bool = True
    optimiser: MakeOptimiser | None = None
    personal: str | None = None

    def build(self, data_dir: Path | None) -> Task:
        """Load the data.

        Raises:
            ConfigError: if this is a model alone, or a node cannot train on the data.
        """
        if self.loss is None or self.train is None:
            raise ConfigError(
                f"task {self.defaults.name}: a model without data and loss",
                remedy="run the node with p2pnode.fit(model, data, loss, home), or name a p2pnode.task(model, data, "
                "loss)",
                code="task.model-only",
            )
        test = None if self.test is None or self.test is self.train else _loaded(self.test, data_dir)
        return make_task(
            self.defaults.name,
            self.factory,
            _loaded(self.train, data_dir),
            self.loss,
            test=test,
            metric=self.metric,
            shared=self.shared,
            optimiser=self.optimiser,
            personal=self.personal,
        )


def make_task(
    name: str,
    factory: Callable[[], nn.Module],
    data: object,
    loss: BatchLoss,
    *,
    test: object = None,
    metric: Metric | None = None,
    shared: bool = False,
    optimiser: MakeOptimiser | None = None,
    personal: Personal = None,
) -> Task:
    """Make a `Task` from its parts, which are as in `task`, but no functions of the data folder.

    Raises:
        ConfigError: if a node cannot train on the data, or the loss is a class.
    """
    if isinstance(loss, type):
        raise ConfigError("loss: a class, not a function", remedy=f"write {loss.__name__}()", code="loss.is-a-class")
    train = Samples(data)
    tested = train if test is None else Samples(test, "test")
    kept = personal_part(personal)
    return Task(name, factory, loss, metric, train, tested, shared=shared, optimiser=optimiser, personal=kept)


def task(
    model: nn.Module | Callable[[], nn.Module],
    data: object,
    loss: BatchLoss,
    *,
    test: object = None,
    metric: Metric | None = None,
    name: str | None = None,
    shared: bool = True,
    optimizer: MakeOptimiser | None = None,
    optimiser: MakeOptimiser | None = None,
    personal: Personal = None,
    steps: int = 200,
    local_batch: int = 32,
    momentum: float = 0.9,
    lr: float = 0.01,
    lr_decay_every: int = 0,
) -> UserTask:
    """Define your own task, for `--task FILE.py:NAME`.

    Args:
        model: a module, its class, or a function that makes one.
        data: training data: a `DataLoader`, a data set with a length, or a pair of tensors, arrays or data frames
            (features, labels). Or a function that returns one, with no argument or with the data folder (None without
            `--data-dir`).
        loss: (outputs, labels) → the mean loss over the batch, a differentiable scalar. If a batch is a mapping, the
            model takes it as keyword arguments, and the loss gets it as labels.
        test: test data, in the same forms. None: the training data.
        metric: (outputs, labels) of all test data → the quality, a number; higher is better. None: the accuracy, if the
            loss calls one of torch's for classes. For several, and for streaming ones, see `fit`.
        name: its name in the genesis. None: the model's, after its file's if it is as vague as `model`.
        shared: whether all nodes have this data set and train on a part each. False: each node has its own data.
        optimizer: module → a `torch.optim.Optimizer` for the local steps, or a pair of one and its `lr_scheduler`,
            as in `fit`. None: SGD with these momentum, lr and lr_decay_every.
        optimiser: another spelling of `optimizer`.
        personal: the name of a layer, such as "head", or a list of names. Each site trains these for itself.
        steps, local_batch, momentum, lr, lr_decay_every: defaults, which the command line overrides.

    Raises:
        ConfigError: if the name is invalid or that of a built-in task, or lr or momentum is given with an optimiser.
    """
    optimiser = either_spelling(optimizer, optimiser)
    if name is None:
        plain = unwrapped(model) if isinstance(model, nn.Module) else model
        name = _kebab(getattr(plain, "__name__", type(plain).__name__))
        if inspect.isfunction(plain) and _VAGUE.fullmatch(name):
            file = re.sub(r"\W", "_", Path(plain.__code__.co_filename).stem)
            name = f"{_kebab(file)[:40]}.{name}"
    if name in TASKS or not re.fullmatch(r"[\w.-]{1,64}", name):
        raise ConfigError(
            f"name = {name!r}: built in, or invalid",
            remedy="choose another, of letters, digits and '-'",
            code="task.invalid-name",
        )
    if optimiser is not None and (momentum, lr, lr_decay_every) != (0.9, 0.01, 0):
        raise ConfigError(
            "lr: the task has an optimiser of its own",
            remedy="set lr, momentum and their schedule in its function",
            code="optimizer.settings-given-twice",
        )
    defaults = TaskDefaults(name, "your own task", False, steps, local_batch, momentum, lr, lr_decay_every)
    return UserTask(defaults, _factory(model), loss, metric, data, test, shared, optimiser, personal_part(personal))


def either_spelling(optimizer: MakeOptimiser | None, optimiser: MakeOptimiser | None) -> MakeOptimiser | None:
    """The one that is given.

    Raises:
        ConfigError: if both are.
    """
    if optimizer is not None and optimiser is not None:
        raise ConfigError(
            "optimizer, optimiser: two spellings of one argument",
            remedy="give only one",
            code="optimizer.both-spellings",
        )
    return optimiser if optimizer is None else optimizer


def same_task(name: str, other: str) -> bool:
    """Whether two names are of one task. The file before a vague name does not count: members may rename it."""
    function = name.rpartition(".")[2]
    return name == other or (function == other.rpartition(".")[2] and bool(_VAGUE.fullmatch(function)))


def own(text: str) -> UserTask:
    """Run the user's code, and return the task or the model alone that it defines under this name.

    Raises:
        ConfigError: if the code fails, or defines neither.
    """
    with _same_draws():
        defined = import_object(text)
    if isinstance(defined, UserTask):
        return defined
    if isinstance(defined, nn.Module) or callable(defined):
        return replace(task(defined, None, functional.mse_loss), loss=None)
    raise ConfigError(
        f"task = {text!r}: a {type(defined).__name__}",
        remedy="name a p2pnode.task(model, data, loss), or a model",
        code="task.not-a-task",
    )


@cache
def built_own(text: str, data_dir: Path | None) -> Task:
    """Run the user's code, and build the task that it defines under this name, once per process.

    Raises:
        ConfigError: if the code fails, defines no task, or its data cannot be loaded.
    """
    return own(text).build(data_dir)


def defaults_of(text: str) -> TaskDefaults:
    """The default settings of a task: of the catalogue, or of the user's own code.

    Raises:
        ConfigError: if there is no such task, or the code fails.
    """
    return own(text).defaults if is_code_reference(text) else find(text)


def load_task(text: str, data_dir: Path | None) -> Task:
    """Build a task: of the catalogue, or of the user's own code.

    Raises:
        ConfigError: as in `task.build` and `built_own`.
    """
    return built_own(text, data_dir) if is_code_reference(text) else build(text, data_dir)


def _same_draws() -> AbstractContextManager[None]:
    """Seed the global randomness, so that all members' code splits its data and draws its constants alike."""
    return seeded(seed_sequence(0, Stream.CODE), torch.device("cpu"))


def unwrapped(module: nn.Module) -> nn.Module:
    """The user's module without the wrappers of torch.compile and of torch's parallel training.

    Raises:
        ConfigError: if the wrapper promises what this training would not keep.
    """
    while True:
        if any(hasattr(parameter, "grad_sample") for parameter in module.parameters()):
            raise ConfigError(
                "model: Opacus made it private, but p2pnode trains with an optimiser of its own, which adds no noise",
                remedy="give the model as it was before make_private, and create the network with --privacy",
                code="model.wrapped-by-opacus",
            )
        if any("FullyShardedDataParallel" in type(layer).__name__ for layer in module.modules()):
            raise ConfigError(
                "model: its parameters are sharded, but each node needs all",
                remedy="give it before FSDP",
                code="model.wrapped-by-fsdp",
            )
        if isinstance(module, nn.DataParallel | nn.parallel.DistributedDataParallel):
            module = module.module
        elif isinstance(inner := getattr(module, "_orig_mod", None), nn.Module):
            module = inner
        else:
            return module


def _loaded(given: object, data_dir: Path | None) -> object:
    """The data, or what their function returns. Functions for training and test data make the same random split."""
    if not callable(given):
        return given
    with _same_draws():
        parameters = list(inspect.signature(given).parameters.values())
        if not parameters or (data_dir is None and parameters[0].default is not parameters[0].empty):
            return given()
        try:
            return given(data_dir)
        except (TypeError, AttributeError, OSError) as error:
            if data_dir is not None or "None" not in str(error):
                raise
            raise ConfigError(
                f"--data-dir is missing, so your data function got None as its folder: {describe_error(error)}",
                remedy="name the folder by --data-dir, or by data_dir in node.toml",
                code="data.folder-not-given",
            ) from error


def _factory(model: object) -> Callable[[], nn.Module]:
    if isinstance(model, nn.Module):
        return lambda: copied(unwrapped(model))

    def make() -> nn.Module:
        assert callable(model)
        module = model()
        if not isinstance(module, nn.Module):
            raise ConfigError(
                f"model: {model!r} returns a {type(module).__name__}",
                remedy="return a torch.nn.Module",
                code="model.not-a-module",
            )
        return unwrapped(module)

    return make


def _kebab(name: str) -> str:
    """LeNet5 → le-net5"""
    return re.sub(r"(?<=[a-z0-9])(?=[A-Z])", "-", name).lower().replace("_", "-").strip("-")
