"""Names and default settings of all tasks. Standard library only, so that the command line can check settings quickly.

A built-in task is a row here and a builder in `p2pnode.training.tasks.task.BUILDERS`. A plug-in is an entry point to an
object with `defaults`, a `TaskDefaults`, and `build`, which maps the data folder (or None) to a `Task`.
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
"""Entry point group of plug-in tasks. An entry point has its task's name."""


@dataclass(frozen=True)
class TaskDefaults:
    """Settings that train the task well.

    Attributes:
        needs_data_dir: whether the user must provide data files.
        download: where these are published, for error messages.
        steps: of a whole run.
        local_batch: samples in a mini-batch of one node.
        momentum: Polyak β in [0, 1).
        lr: first learning rate > 0, as of `torch.optim.SGD`.
        lr_decay_every: steps; step t has the rate lr / (1 + ⌊t / lr_decay_every⌋). 0 keeps it constant.
        parameters: d, for listings; None if unknown.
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

    @property
    def remedy(self) -> str:
        """What to do where the data files are missing."""
        return f"{f'download them from {self.download}, and ' if self.download else ''}name their folder by --data-dir"

    def schedule(self, recipe: RecipeTemplate | None, chosen: Mapping[str, float | None]) -> dict[str, Any]:
        """Training settings: the chosen ones, then the recipe's, then the task's.

        The default lr follows the momentum, so that a constant gradient moves the model as far at any momentum.
        """
        values = {name: getattr(self, name) for name in ("steps", "local_batch", "momentum", "lr_decay_every")}
        if recipe is not None and recipe.momentum is not None:
            values["momentum"] = recipe.momentum
        if recipe is not None and recipe.consensus and self.name in TASKS:
            values["momentum"] = min(self.momentum, LOCAL_MOMENTUM_MAX)
        values |= {name: value for name, value in chosen.items() if value is not None}
        lr = self.lr * (1 - values["momentum"]) / (1 - self.momentum)
        if recipe is not None and recipe.lr is not None:
            return {"lr": recipe.lr, **values}
        return {"lr": float(f"{lr:.6g}"), **values}


# digits: the accuracy of 7 nodes with a trimmed mean, f = 1, is 0.96 at step 100 and 0.967 to 0.981 at step 200.
# mnist, fashion-mnist: settings of MoNNA's experiments (arXiv 2209.10931), which run 600 steps with 26 nodes. MoNNA's
# momentum m ← βm + (1−β)g is 1−β times torch's, so its lr of 0.75 is 0.0075 here.
# cifar10: with 224 samples a step over all nodes, the accuracy is 0.52 at step 400.
# mnist-mlp: settings of arXiv 2003.00010.
# regression: the benchmark's step size 1.5/(t+1) applies to a sum of five gradients, ours to their mean.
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
    """The defaults of a built-in or plug-in task.

    Raises:
        ConfigError: if there is none, with the nearest name, or the plug-in is invalid.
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
    return [*TASKS, *plugged()]


def plugged() -> list[str]:
    """Names of the installed plug-in tasks, without importing them.

    Raises:
        ConfigError: if one has the name of a built-in task.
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
    """The plug-in task of that name: an object with `defaults` and `build`.

    Raises:
        ConfigError: if there is none, or it lacks one of them.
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
