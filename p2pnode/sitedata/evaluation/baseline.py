"""Trains a baseline model on a site's own data without the network, and scores models on each test sample.

The module `comparison` uses these scores to tell whether joining the network helped.
"""

import math
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing
from dataclasses import replace
from functools import partial

import torch
from torch import Tensor, nn

from p2pnode.config.genesis import Genesis
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.errors import Interrupted
from p2pnode.sitedata.evaluation.comparison import Scores
from p2pnode.training.datasets.batches import call, moved
from p2pnode.training.evaluation.scoring import read_predictions
from p2pnode.training.parameters.methods import set_mode
from p2pnode.training.rehearsal import tried_out
from p2pnode.training.tasks.task import Task
from p2pnode.training.trainer import EVALUATION_BATCH, LOCAL_SGD, Trainer

_LOSSES_MAX = 2000
"""The loss is computed for at most this many test samples of a task without classes, because each sample takes its own
call of the model.
"""


class TailMean:
    """Averages the weights in the second half of a training of so many steps.

    A short training ends while its learning rate is still high, and the mean removes the noise that this leaves.
    """

    def __init__(self, steps: int) -> None:
        self._steps, self._count = steps, 0
        self.mean: Tensor | None = None

    def add(self, step: int, vector: Tensor) -> None:
        """Takes the weights after so many steps."""
        if 2 * step > self._steps:
            self._count += 1
            self.mean = vector.clone() if self.mean is None else self.mean.lerp_(vector, 1 / self._count)


def train_alone(
    task: Task,
    rows: Tensor,
    genesis: Genesis,
    config: NodeConfig,
    stopped: Callable[[], bool],
    sites: int = 1,
    *,
    averages: bool = False,
) -> nn.Module:
    """Trains a baseline model on the given rows without any peer, and returns it for comparison with the network's
    model.

    The model takes as many gradient steps as a member of the network does, with the same optimizer. It stays at the
    site, so it gets no privacy noise even in a private network. If the learning rate was chosen for clipped gradients,
    the clipping is kept.

    Args:
        rows: the indices of the task's training samples to train on.
        stopped: a function that is called before each step, and ends the training early by returning True.
        sites: the number of sites whose data the rows pool. The batch is this many times as large as a member's.
        averages: whether the model ends as the `TailMean` of its training.
    """
    training, recipe = genesis.training, genesis.resolved_recipe
    batch = min(len(rows), sites * (config.local_batch or training.local_batch))
    unclipped = training.privacy and not training.pad_batch
    unset = ("privacy", "delta", "average_samples", "proximal", *(("clip_samples",) if unclipped else ()))
    build = partial(
        Trainer,
        task,
        rows,
        genesis.seed,
        0,
        training.model_copy(update={**dict.fromkeys(unset), "local_batch": batch, "balance": False}),
        replace(LOCAL_SGD, local_steps=recipe.local_steps),
        autocast=config.autocast,
        micro_batches=config.micro_batches,
    )
    with closing(trainer := tried_out(config.device, build, trains=True)):
        trainer.start_workers()
        tail = TailMean(steps := recipe.gradient_steps(training.steps))
        for step in range(steps):
            if stopped():
                break
            vector = trainer.step(step)
            if averages:
                tail.add(step + 1, vector)
            trainer.adopt(tail.mean if step + 1 == steps and tail.mean is not None else vector)
        trainer.calibrate()
    return trainer.module


def optimizer_steps(genesis: Genesis) -> int:
    """Returns the number of optimizer steps that `train_alone` takes for this genesis."""
    recipe = genesis.resolved_recipe
    return recipe.gradient_steps(genesis.training.steps) * recipe.local_steps


def steps_at_home(steps: int, *, compares: bool) -> int:
    """Returns the length of the short training after a run of so many steps.

    A quarter gains more than a sixteenth, but only a site that also trains alone has agreed to spend that time.
    """
    return math.ceil(steps / (4 if compares else 16))


def shortened(genesis: Genesis, *, compares: bool) -> Genesis:
    """Returns the genesis for the short training of the joint model at home."""
    steps = genesis.training.steps
    with_gradients = genesis.resolved_recipe.gradient_steps(steps)
    settings = {"steps": steps - with_gradients + steps_at_home(with_gradients, compares=compares)}
    return genesis.model_copy(update={"training": genesis.training.model_copy(update=settings)})


@torch.no_grad()
def score(
    module: nn.Module,
    task: Task,
    batch: int = EVALUATION_BATCH,
    stopped: Callable[[], bool] = lambda: False,
    limit: int | None = None,
) -> Scores:
    """Evaluates a model on the task's test set, and returns a score for each test sample.

    If each sample has one class, the score is 1 for a correct prediction and 0 for a wrong one. Otherwise it is the
    sample's loss, and a large test set is thinned out to at most 2,000 samples. The model is left in evaluation mode.
    With a `limit`, it takes at most so many samples.

    Raises:
        Interrupted: if `stopped` returns True before a batch.
    """
    set_mode(module, training=False)
    device, values, classes = next(nn.Module.parameters(module)).device, [], []
    for rows in unless_stopped(task.test.batches(batch, limit), stopped):
        features, labels = moved(task.test.take(rows), device)
        with task.defaults_on(device):
            judged = read_predictions(task.loss, call(module, features), labels, ())[1]
        right = None if judged is None else judged[1][judged[2]]
        if right is None or not isinstance(labels, Tensor) or not len(rows) == len(right) == labels.numel():
            return _losses(module, task, device, stopped)
        values.append(right)
        classes.append(labels.flatten().long())
    found = torch.cat(values).cpu().double().numpy()
    return Scores("accuracy", found, torch.cat(classes).cpu().numpy())


def unless_stopped(batches: Iterable[Tensor], stopped: Callable[[], bool]) -> Iterator[Tensor]:
    """Yields the batches, and raises `Interrupted` once `stopped` returns True."""
    for rows in batches:
        if stopped():
            raise Interrupted("the node stops")
        yield rows


def _losses(module: nn.Module, task: Task, device: torch.device, stopped: Callable[[], bool]) -> Scores:
    """Returns the model's loss on each of at most `_LOSSES_MAX` test samples, which are evenly spaced over the test
    set.
    """
    rows = torch.arange(0, len(task.test), -(-len(task.test) // _LOSSES_MAX), device="cpu")
    samples = (moved(task.test.take(row), device) for row in unless_stopped(rows[:, None], stopped))
    losses = []
    for features, labels in samples:
        with task.defaults_on(device):
            losses.append(float(task.loss(call(module, features), labels)))
    return Scores("loss", torch.tensor(losses, dtype=torch.float64, device="cpu").numpy())
