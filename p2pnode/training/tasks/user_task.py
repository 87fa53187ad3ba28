"""Makes a task from a user's own model, data and loss, none of which the user has to adapt.

`p2pnode.training.datasets.samples` describes the accepted forms of data.
"""

import inspect
import re
from annotationlib import Format
from collections.abc import Callable
from contextlib import AbstractContextManager, suppress
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path
from typing import cast

import torch
from torch import nn
from torch.nn import functional

from p2pnode.errors import ConfigError
from p2pnode.extensions.user_code import absolute_reference, describe_error, import_object, is_code_reference
from p2pnode.training.datasets.partition import Stream, seed_sequence
from p2pnode.training.datasets.randomness import seeded
from p2pnode.training.datasets.samples import Samples
from p2pnode.training.devices import has_default_gpu
from p2pnode.training.evaluation.metrics import Metric
from p2pnode.training.evaluation.scoring import BatchLoss
from p2pnode.training.optimizers.descent import MakeOptimiser
from p2pnode.training.parameters.flat_model import copied
from p2pnode.training.parameters.personal import Personal, personal_part
from p2pnode.training.tasks.registry import TASKS, TaskDefaults, find, plugged, plugin
from p2pnode.training.tasks.task import Task, build

_VAGUE = re.compile("((make|build|create|get|load)-)?(model|base)")
"""This pattern matches function names that say nothing about the model, such as `make_model`, in kebab case."""


@dataclass(frozen=True, eq=False)
class UserTask:
    """Holds a user's definition of a task, before its data are loaded. Like a plug-in, it has `defaults` and `build`.

    It may also hold a model alone, without loss and training data.

    Args:
        defaults: The task's name and default training settings.
        factory: A function that makes the module, initialised from the global random generators.
        loss: A function of (outputs, labels) that returns the mean loss over the batch, or None for a model alone.
        metric: A function of (outputs, labels) that returns the model's quality. None means the accuracy.
        train: The training data, or a function that returns them, in any form that `task` accepts.
        test: The test data, in the same forms. None means that the training data serve as test data.
        shared: True if all nodes have these training data, and each trains on a part of them.
        optimiser: A function that makes the optimizer for the local steps. None means SGD with momentum.
        personal: The comma-separated names of the layers that each site keeps to itself, or None if there are none.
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
        """Loads the training and test data, and returns the `Task` that a node can train.

        Raises:
            ConfigError: This object holds only a model, or a node cannot train on the data.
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
    """Returns a `Task` made of a user's model factory, data and loss.

    The arguments mean the same as those of `task`. But `data` and `test` must be the data themselves, not functions
    that load them.

    Raises:
        ConfigError: A node cannot train on the data, or the loss is a class instead of a function or an instance.
    """
    if isinstance(loss, type):
        raise ConfigError("loss: a class, not a function", remedy=f"write {loss.__name__}()", code="loss.is-a-class")
    train = Samples(data)
    try:
        tested, is_empty = train if test is None else Samples(test, "test"), False
    except ConfigError as error:
        if error.code != "data.empty":
            raise
        tested, is_empty = train, True
    kept = personal_part(personal)
    made = Task(name, factory, loss, metric, train, tested, shared=shared, optimiser=optimiser, personal=kept)
    return replace(made, default_gpu=has_default_gpu(), has_empty_test=is_empty)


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
    """Defines your own task from a model, data and a loss. Commands use the result through `--task FILE.py:NAME`.

    Args:
        model: A module, its class, or a function that makes one.
        data: The training data: a `DataLoader`, a data set with a length, or a pair (features, labels) of tensors,
            arrays or data frames. It may also be a function that returns one of these. That function takes no argument,
            or the data folder, which is None without `--data-dir`.
        loss: A function of (outputs, labels) that returns the mean loss over the batch, a differentiable scalar. If a
            batch is a mapping, the model takes it as keyword arguments, and the loss gets it as labels.
        test: The test data, in the same forms as `data`. None means that the training data serve as test data.
        metric: A function of the (outputs, labels) of all test data that returns the quality as a number; higher is
            better. None means the accuracy, if the loss calls one of torch's classification losses. See `fit` for
            several metrics and for streaming metrics.
        name: The task's name in the genesis. None takes the name of the model's class or function. If a function's name
            is as vague as `model`, the name of its file is put before it. A lambda counts as `model`.
        shared: True if all nodes have this data set, and each trains on a part of it. False if each node has its own
            data.
        optimizer: A function that takes the module and returns a `torch.optim.Optimizer` for the local steps, or a pair
            of an optimizer and its `lr_scheduler`, as in `fit`. None means SGD with the arguments momentum, lr and
            lr_decay_every.
        optimiser: Another spelling of `optimizer`.
        personal: The name of a layer, such as "head", or a list of names. Each site trains these layers for itself.
        steps, local_batch, momentum, lr, lr_decay_every: The task's default training settings, which the command line
            overrides.

    Raises:
        ConfigError: The name is invalid or belongs to a built-in task, or lr or momentum is given with an optimizer.
    """
    optimiser = either_spelling(optimizer, optimiser)
    if name is None:
        name = _name_of(unwrapped(model) if isinstance(model, nn.Module) else model)
    if not _is_free(name):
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


def _name_of(model: object) -> str:
    """Returns a valid task name for a model. One whose own name is invalid, such as a lambda, counts as `model`."""
    name = _kebab(getattr(model, "__name__", type(model).__name__))
    name = name if _is_free(name) else "model"
    if inspect.isfunction(model) and _VAGUE.fullmatch(name):
        file = re.sub(r"\W", "_", Path(model.__code__.co_filename).stem)
        return f"{_kebab(file)[:40]}.{name}"
    return name


def _is_free(name: str) -> bool:
    """Returns whether a user's task may have this name."""
    return name not in TASKS and re.fullmatch(r"[\w.-]{1,64}", name) is not None


def either_spelling(optimizer: MakeOptimiser | None, optimiser: MakeOptimiser | None) -> MakeOptimiser | None:
    """Returns whichever of the two spellings of the optimizer argument was given, or None if neither was.

    Raises:
        ConfigError: Both were given.
    """
    if optimizer is not None and optimiser is not None:
        raise ConfigError(
            "optimizer, optimiser: two spellings of one argument",
            remedy="give only one",
            code="optimizer.both-spellings",
        )
    return optimiser if optimizer is None else optimizer


def same_task(name: str, other: str) -> bool:
    """Returns whether two task names refer to the same task.

    A vague name such as `model` has its file's name as a prefix, as in `train.model`. That prefix is ignored, because
    members may rename the file.
    """
    function = name.rpartition(".")[2]
    return name == other or (function == other.rpartition(".")[2] and bool(_VAGUE.fullmatch(function)))


def own(text: str) -> UserTask:
    """Runs the user's code that `text` names, such as `FILE.py:NAME`, and returns the task that it defines there.

    If the name refers to a model or to a function that makes one, the result holds that model alone, without data and
    loss.

    Raises:
        ConfigError: The code fails, or the name refers to neither a task nor a model.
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


def built_own(text: str, data_dir: Path | None) -> Task:
    """Runs the user's code that `text` names, such as `FILE.py:NAME`, and returns its task with the data loaded.

    Each process builds the task only once, and caches it.

    Raises:
        ConfigError: The code fails or defines no task, or its data cannot be loaded.
    """
    return _built(absolute_reference(text), data_dir and data_dir.absolute())


@cache
def _built(text: str, data_dir: Path | None) -> Task:
    """Builds a task once. Both paths must be absolute, because a relative one means another file in another folder."""
    return own(text).build(data_dir)


def defaults_of(text: str) -> TaskDefaults:
    """Returns the default settings of the task that `text` names.

    The text is the name of a built-in or plug-in task, or a reference to the user's code, such as `FILE.py:NAME`.

    Raises:
        ConfigError: No such task exists, or the user's code fails.
    """
    return own(text).defaults if is_code_reference(text) else find(text)


def without_data(text: str, data_dir: Path | None) -> UserTask | Task:
    """Returns the task that `text` names, for a caller that needs only its model.

    A `p2pnode.task` loads no data, which may be on the members' machines only. Other tasks are built with theirs.

    Raises:
        ConfigError: No such task exists, its code fails, or it cannot be built.
    """
    if is_code_reference(text):
        return own(text)
    return found if text in plugged() and isinstance(found := plugin(text), UserTask) else build(text, data_dir)


def load_task(text: str, data_dir: Path | None) -> Task:
    """Returns the task that `text` names, with its data loaded.

    The text is the name of a built-in or plug-in task, or a reference to the user's code, such as `FILE.py:NAME`.

    Raises:
        ConfigError: No such task exists, the user's code fails, or the data cannot be loaded.
    """
    return built_own(text, data_dir) if is_code_reference(text) else build(text, data_dir)


def _same_draws() -> AbstractContextManager[None]:
    """Returns a context in which the global random generators have a fixed seed.

    The user's code runs inside it, so that the code splits its data and draws its constants alike at all members.
    """
    return seeded(seed_sequence(0, Stream.CODE), torch.device("cpu"))


def unwrapped(module: nn.Module) -> nn.Module:
    """Returns the user's module without the wrappers of `torch.compile`, `DataParallel` and `DistributedDataParallel`.

    Raises:
        ConfigError: Opacus or FSDP has wrapped the model. The built-in trainer would keep neither the privacy nor the
            sharding that these wrappers promise. Or the model is no module.
    """
    if not isinstance(given := cast("object", module), nn.Module):
        raise ConfigError(
            f"model: a {type(given).__name__}, not a torch.nn.Module",
            remedy="call it, and give the module that it makes" if callable(given) else "give a torch.nn.Module",
            code="model.not-a-module",
        )
    while True:
        if any(hasattr(parameter, "grad_sample") for parameter in nn.Module.parameters(module)):
            raise ConfigError(
                "model: Opacus made it private, but p2pnode trains with an optimiser of its own, which adds no noise",
                remedy="give the model as it was before make_private, and create the network with --privacy",
                code="model.wrapped-by-opacus",
            )
        if any("FullyShardedDataParallel" in type(layer).__name__ for layer in nn.Module.modules(module)):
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


def _require_no_arguments(make: Callable[..., object]) -> None:
    try:
        with suppress(ValueError):  # A function of an extension may have no signature.
            inspect.signature(make, annotation_format=Format.FORWARDREF).bind()
    except TypeError as error:
        raise ConfigError(
            f"model: p2pnode calls it without arguments to make the module, but it is {error}",
            remedy="give the module itself, or a function such as lambda: nn.Linear(4, 1)",
            code="model.not-a-module",
        ) from error


def _loaded(given: object, data_dir: Path | None) -> object:
    """Returns the user's data: `given` itself, or its result if it is a function, which may take the data folder.

    Every call has the same seed, so the functions for training and test data make the same random split.
    """
    if not callable(given):
        return given
    with _same_draws():
        parameters = list(inspect.signature(given, annotation_format=Format.FORWARDREF).parameters.values())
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
    if isinstance(model, nn.Module) or not callable(model):
        return lambda: copied(unwrapped(cast("nn.Module", model)))

    def make() -> nn.Module:
        try:
            module = model()
        except TypeError:
            _require_no_arguments(model)
            raise
        if not isinstance(module, nn.Module):
            raise ConfigError(
                f"model: {model!r} returns a {type(module).__name__}",
                remedy="return a torch.nn.Module",
                code="model.not-a-module",
            )
        return unwrapped(module)

    return make


def _kebab(name: str) -> str:
    """Returns the name in kebab case. For example, `LeNet5` becomes `le-net5`."""
    return re.sub(r"(?<=[a-z0-9])(?=[A-Z])", "-", name).lower().replace("_", "-").strip("-")
