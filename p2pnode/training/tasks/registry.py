"""Lists the names and default settings of all built-in and plug-in tasks.

It does not import torch, so that the command line can check settings quickly.

A built-in task has an entry in `TASKS` and a builder in `p2pnode.training.tasks.task.BUILDERS`. A plug-in is an entry
point to an object with two attributes: `defaults` is a `TaskDefaults`, and `build` is a function that takes the data
folder (or None) and returns a `Task`.
"""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from difflib import get_close_matches
from typing import Any

from p2pnode.config.consensus import LOCAL_MOMENTUM_MAX
from p2pnode.config.recipe_templates import RecipeTemplate
from p2pnode.errors import ConfigError
from p2pnode.extensions.plugins import discover, distribution_of, load

GROUP = "p2pnode.tasks"
"""Packages register plug-in tasks in this entry point group. Each entry point has the name of its task."""

_MANY = 5
"""From so many local steps on, a task's `local_lr` applies."""


@dataclass(frozen=True)
class TaskDefaults:
    """Holds a task's name and description, and the default settings that train it well.

    Attributes:
        name: The name by which users choose the task.
        summary: A description of one line, for listings.
        needs_data_dir: True if the user must provide data files.
        download: The place where the data files are published, which error messages show.
        steps: The number of steps in a whole run.
        local_batch: The number of samples in one node's mini-batch.
        momentum: The coefficient β of Polyak momentum, in [0, 1).
        lr: The initial learning rate, > 0, with the same meaning as in `torch.optim.SGD`.
        lr_decay_every: The number of steps between two decays of the learning rate. Step t has the rate lr / (1 + ⌊t /
            lr_decay_every⌋). The value 0 keeps the rate constant.
        parameters: The number d of the model's parameters, for listings, or None if it is unknown.
        local_lr: It replaces `lr` if the recipe takes many local steps, which may need a lower rate.
    """

    name: str
    summary: str
    needs_data_dir: bool
    steps: int
    local_batch: int
    momentum: float
    lr: float
    lr_decay_every: int
    parameters: int | None = None
    download: str = ""
    local_lr: float | None = None

    @property
    def remedy(self) -> str:
        """Returns the advice for a user whose data files are missing: where to get them, and how to name their
        folder.
        """
        return f"{f'download them from {self.download}, and ' if self.download else ''}name their folder by --data-dir"

    def schedule(self, recipe: RecipeTemplate | None, chosen: Mapping[str, float | None]) -> dict[str, Any]:
        """Returns the training settings of a run by name: steps, local_batch, momentum, lr and its schedule.

        A value in `chosen` wins unless it is None. Then comes the recipe's value, and last the task's default. The
        default lr is scaled with the momentum, so that a constant gradient moves the model equally far at any momentum.
        """
        values = {name: getattr(self, name) for name in ("steps", "local_batch", "momentum", "lr_decay_every")}
        if recipe is not None and recipe.momentum is not None:
            values["momentum"] = recipe.momentum
        if recipe is not None and recipe.consensus and self.name in TASKS:
            values["momentum"] = min(self.momentum, LOCAL_MOMENTUM_MAX)
        values |= {name: value for name, value in chosen.items() if value is not None}
        if recipe is not None and recipe.lr_cooldown and not values["lr_decay_every"]:
            values.setdefault("lr_cooldown", recipe.lr_cooldown)
        lr = self.local_lr if self.local_lr and recipe is not None and recipe.local_steps >= _MANY else self.lr
        lr = lr * (1 - values["momentum"]) / (1 - self.momentum)
        if recipe is not None and recipe.lr is not None:
            return {"lr": recipe.lr, **values}
        return {"lr": float(f"{lr:.6g}"), **values}


# digits: the accuracy of 7 nodes with a trimmed mean, f = 1, is 0.96 at step 100 and 0.967 to 0.981 at step 200.
# mnist, fashion-mnist: the settings are those of MoNNA's experiments (arXiv 2209.10931), which run 600 steps with 26
# nodes. MoNNA's momentum m ← βm + (1−β)g is 1−β times torch's, so its lr of 0.75 is 0.0075 here.
# cifar10: with 224 samples a step over all nodes, the accuracy is 0.52 at step 400. Five nodes of consensus with
# Dirichlet(0.5) reach 0.57, 0.59 and 0.55 after 100 rounds at the rates 0.005, 0.01 and 0.02.
# mnist-mlp: the settings are those of arXiv 2003.00010.
# regression: the benchmark's step size 1.5/(t+1) applies to a sum of five gradients, while ours applies to their mean.
_MNIST = TaskDefaults(
    name="mnist",
    summary="28x28 handwritten digits, a convolutional network of 431,080 parameters",
    needs_data_dir=True,
    steps=300,
    local_batch=25,
    momentum=0.99,
    lr=0.0075,
    lr_decay_every=50,
    parameters=431_080,
    download="https://ossci-datasets.s3.amazonaws.com/mnist/ (train-images-idx3-ubyte.gz, train-labels-idx1-ubyte.gz, "
    "t10k-images-idx3-ubyte.gz, t10k-labels-idx1-ubyte.gz)",
)
TASKS: dict[str, TaskDefaults] = {
    task.name: task
    for task in (
        TaskDefaults(
            name="digits",
            summary="8x8 handwritten digits, included: needs no files, trains in seconds",
            needs_data_dir=False,
            steps=200,
            local_batch=32,
            momentum=0.9,
            lr=0.05,
            lr_decay_every=0,
            parameters=4_810,
        ),
        _MNIST,
        replace(
            _MNIST,
            name="mnist-mlp",
            summary="28x28 handwritten digits, an MLP of 79,510 parameters",
            local_batch=83,
            momentum=0.9,
            lr=0.5,
            local_lr=0.05,
            lr_decay_every=0,
            parameters=79_510,
        ),
        replace(
            _MNIST,
            name="fashion-mnist",
            summary="28x28 images of clothing, the same network as mnist, harder",
            download="https://github.com/zalandoresearch/fashion-mnist",
        ),
        TaskDefaults(
            name="cifar10",
            summary="32x32 colour images of ten things, a convolutional network of 62,006 parameters",
            needs_data_dir=True,
            steps=1000,
            local_batch=32,
            momentum=0.9,
            lr=0.03,
            local_lr=0.01,
            lr_decay_every=0,
            parameters=62_006,
            download="https://www.cs.toronto.edu/~kriz/cifar-10-binary.tar.gz",
        ),
        TaskDefaults(
            name="regression",
            summary="linear regression with one observation per node, six nodes; accuracy 1: within epsilon",
            needs_data_dir=False,
            steps=500,
            local_batch=1,
            momentum=0.0,
            lr=7.5,
            lr_decay_every=1,
            parameters=2,
        ),
    )
}


def find(name: str) -> TaskDefaults:
    """Returns the default settings of the built-in or plug-in task with this name.

    Raises:
        ConfigError: No task has this name, or the plug-in is invalid. The message suggests the most similar name.
    """
    if name in TASKS:
        return TASKS[name]
    if name in plugged():
        defaults: TaskDefaults = plugin(name).defaults
        return defaults
    near = get_close_matches(name, known(), n=1)
    hint = f"did you mean {near[0]!r}? " if near else ""
    if name.endswith(".py"):
        hint = "for your own code write FILE.py:NAME; or "
    raise ConfigError(
        f"task = {name!r}: no such task", remedy=f"{hint}choose one of {', '.join(known())}", code="task.unknown"
    )


def known() -> list[str]:
    """Returns the names of all built-in tasks, followed by the names of the installed plug-in tasks."""
    return [*TASKS, *plugged()]


def plugged() -> list[str]:
    """Returns the names of the installed plug-in tasks, without importing them.

    Raises:
        ConfigError: A plug-in has the name of a built-in task.
    """
    names = discover(GROUP)
    for name in names:
        if name in TASKS:
            raise ConfigError(
                f"{GROUP}: {distribution_of(names[name])} offers a task {name!r}, which is built in",
                remedy="rename it there, or uninstall it",
                code="task.plugin-name-taken",
            )
    return list(names)


def plugin(name: str) -> Any:  # noqa: ANN401  checked here
    """Imports the plug-in task with this name, and returns its object, which has `defaults` and `build`.

    Raises:
        ConfigError: No such plug-in exists, or it lacks one of the two attributes, or its defaults state another name.
    """
    found = load(GROUP, name)
    if not isinstance(getattr(found, "defaults", None), TaskDefaults) or not callable(getattr(found, "build", None)):
        raise ConfigError(
            f"{GROUP}: the plug-in {name!r} is not a task: it needs `defaults`, a TaskDefaults, and `build`, a "
            "function of the data folder",
            remedy="fix or uninstall it",
            code="task.invalid-plugin",
        )
    if found.defaults.name != name:
        raise ConfigError(
            f"{GROUP}: the plug-in {name!r} calls its task {found.defaults.name!r}",
            remedy="give both the same name",
            code="task.plugin-names-differ",
        )
    return found
