"""The hardest row of ByzFL's benchmark, without its server: ten honest nodes, each with about one digit of MNIST.

As there, 80 % of the training set are sorted by label and cut into ten parts. Each node takes 800 gradients of 25
samples on the same convolutional network. ByzFL reports the best accuracy during a run; this reports the last.

Source: the documentation of ByzFL (LPD-EPFL/byzfl), similarity γ = 0.
"""

from dataclasses import dataclass
from functools import partial
from itertools import product
from pathlib import Path
from typing import Annotated

import torch
import typer
from torch import Tensor, nn

from benchmarks.app import AsJson, BenchFailed, app, report, tracked
from p2pnode.testbed.simulation.trial import Trial, perform
from p2pnode.training.datasets.partition import partition
from p2pnode.training.tasks.task import build, lenet
from p2pnode.training.tasks.user_task import UserTask, task

HONEST, GRADIENTS, BATCH, SEED = 10, 800, 25, 1
ATTACKS = "sign-flip,ipm=search,alie=search"

PUBLISHED = {1: 0.87, 2: 0.61, 3: 0.26, 4: 0.27}
"""f → ByzFL's accuracy under the worst of these attacks, by clipping, NNM and the trimmed mean at a trusted server.
For f = 4 it is that of the geometric median, which is better there."""


@dataclass(frozen=True, slots=True)
class Row:
    """One simulated run, with f Byzantine nodes beside the honest ones."""

    f: int
    attack: str
    accuracy: float
    byzfl_at_worst: float


def arranged(labels: Tensor, nodes: int) -> Tensor:
    """Indices of samples, in the order in which a network's random split gives each honest node one sorted part."""
    size = len(labels) * 4 // 5 // HONEST
    parts = labels[: HONEST * size].argsort(stable=True).view(HONEST, size)
    order = torch.zeros(nodes * size, dtype=torch.long)  # the Byzantine nodes never train
    for node, part in enumerate(parts):
        order[partition(range(len(order)), node, nodes, SEED, None)] = part
    return order


def _model() -> nn.Module:
    """Pooling is several times as fast with channels last."""
    model = lenet()
    next(model.children()).register_forward_hook(lambda _, __, out: out.contiguous(memory_format=torch.channels_last))
    return model


def _task(f: int) -> UserTask:
    def train(folder: Path) -> object:
        samples = build("mnist", folder).train
        return samples.take(arranged(samples.labels, HONEST + f))

    def test(folder: Path) -> object:
        return build("mnist", folder).test.tensors

    return task(_model, train, nn.functional.cross_entropy, test=test, name="sorted-mnist", local_batch=BATCH)


task_1, task_2, task_3, task_4 = map(_task, PUBLISHED)


@app.command("sorted-labels")
def sorted_labels(
    data_dir: Annotated[Path, typer.Option(help="Folder with MNIST.")],
    f: Annotated[int | None, typer.Option(min=1, max=4, help="Byzantine nodes. Default: each in turn.")] = None,
    attacks: Annotated[str, typer.Option(help="Attacks on vectors, one for each run.")] = ATTACKS,
    rule: Annotated[str | None, typer.Option(help="Aggregation rule. Default: the recipe's.")] = None,
    local_steps: Annotated[int, typer.Option(min=1, max=GRADIENTS, help="Gradients in a round.")] = 10,
    lr: Annotated[float, typer.Option(help="Learning rate. ByzFL's 0.1 with damped momentum is 0.01 here.")] = 0.01,
    momentum: Annotated[float, typer.Option(help="Momentum of the local steps.")] = 0.9,
    as_json: AsJson = False,
) -> None:
    """Train by consensus under attack where each node has one digit, beside ByzFL's published accuracy."""
    trial = partial(Trial, rule=rule, options={"local_steps": local_steps}, lr=lr, momentum=momentum, data_dir=data_dir)

    def run(f: int, attack: str) -> Row:
        code, steps = f"{__name__}:task_{f}", GRADIENTS // local_steps
        outcome = perform(trial(code, "consensus", HONEST + f, f, f, (attack,), seed=SEED, steps=steps))
        if outcome.violations:
            raise BenchFailed(outcome.violations)
        return Row(f, attack, outcome.worst, PUBLISHED[f])

    runs = list(product([f] if f else PUBLISHED, attacks.split(",")))
    report((run(*one) for one in tracked(runs)), as_json, f"Accuracy after {GRADIENTS} gradients of each node")
