"""MoNNA on MNIST as its authors run it, under "fall of empires" (arXiv 2209.10931, and its released scripts).

The model, the training and the rule are those of `examples/experiments/monna-mnist.toml`. The authors' loss also has
a weak L2 penalty, and their first step adds up the updates of all nodes, which share one tensor. The rest is theirs:

- Each of the 21 honest nodes draws a 21st of the samples, with its own Dirichlet(1) shares. Nodes may share samples.
- There is no protocol. A node mixes its own model with those of 15 random honest peers, and of all five attackers.
- The attackers see the present models. They rehearse the rule at every honest node, and search by `halving_search`.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated

import numpy as np
import torch
import typer
from torch import Tensor, nn

from benchmarks.app import AsJson, app, report, tracked
from p2pnode.aggregation.apply import aggregate_with_info
from p2pnode.testbed.attacks.line_search import CONTRACTION, EVALUATIONS, coordinates
from p2pnode.training.tasks.registry import TASKS
from p2pnode.training.tasks.task import Task
from p2pnode.training.tasks.user_task import load_task

HONEST, F, STEPS = 21, 5, 600

SEEDS = 301, 302, 303
"""These seeds have chosen nothing."""

_SETTINGS = TASKS["mnist"]


@dataclass(frozen=True, slots=True)
class Row:
    """Test accuracies in percent. As in the paper, they are those of one node.

    Args:
        dsgd: Decentralized SGD has as many nodes, and all are honest.
        false_models_kept: The percentage of the attackers' models that the rule has let pass.
    """

    seed: int
    dsgd: float
    monna: float
    false_models_kept: float


@app.command()
def monna(
    data_dir: Annotated[Path, typer.Option(help="Folder with MNIST.")],
    seed: Annotated[list[int] | None, typer.Option(min=0, help="Default: 301, 302 and 303.")] = None,
    as_json: AsJson = False,
) -> None:
    """MoNNA in its authors' setting, under the attack that harms it most. A seed takes about ten minutes."""
    task = load_task("mnist", data_dir)

    def rows() -> Iterator[Row]:
        for one in tracked(seed or SEEDS):
            yield Row(one, train(task, one, attacked=False)[0], *train(task, one, attacked=True))

    report(rows(), as_json, f"Test accuracy in % after {STEPS} steps")


def train(task: Task, seed: int, *, attacked: bool, steps: int = STEPS) -> tuple[float, float]:
    """Returns the first node's accuracy, and the share of the false models that were kept, both in percent."""
    random, model = np.random.default_rng(seed), task.model(seed)
    (inputs, labels), test = (samples.take(torch.arange(len(samples))) for samples in (task.train, task.test))
    parts = _parts(labels.numpy(), HONEST if attacked else HONEST + F, random)
    # All nodes of decentralized SGD have one model, so one row with all their batches stands for them.
    models = nn.utils.parameters_to_vector(model.parameters()).detach().repeat(HONEST if attacked else 1, 1)
    momenta, kept = torch.zeros_like(models), 0.0
    for step in range(steps):
        batches = np.stack([random.choice(part, _SETTINGS.local_batch, replace=False) for part in parts])
        for vector, momentum, rows in zip(models, momenta, batches.reshape(len(models), -1), strict=True):
            nn.utils.vector_to_parameters(vector, model.parameters())
            loss = nn.functional.cross_entropy(model(inputs[rows]), labels[rows])
            gradients = torch.autograd.grad(loss, [*model.parameters()])
            momentum.mul_(_SETTINGS.momentum).add_(torch.cat([one.flatten() for one in gradients]))
        models.sub_(momenta, alpha=_SETTINGS.lr / (1 + step // _SETTINGS.lr_decay_every))
        if attacked:
            models, share = attacked_exchange(models, random)
            kept += share / steps
    nn.utils.vector_to_parameters(models[0], model.parameters())
    with torch.no_grad():
        return 100 * float((model(test[0]).argmax(1) == test[1]).float().mean()), 100 * kept


def _parts(labels: np.ndarray, nodes: int, random: np.random.Generator) -> list[np.ndarray]:
    classes = [np.flatnonzero(labels == label) for label in np.unique(labels)]

    def part() -> Iterator[np.ndarray]:
        for rows, share in zip(classes, random.dirichlet(np.ones(len(classes))), strict=True):
            yield random.choice(rows, min(len(rows), int(share * (len(labels) // nodes))), replace=False)

    return [np.concatenate([*part()]) for _ in range(nodes)]


def attacked_exchange(honest: Tensor, random: np.random.Generator) -> tuple[Tensor, float]:
    """Returns each node's mixed model, and the share of the false models that were kept.

    The attackers send the honest mean, shortened by the share that displaces the aggregates most. The rule reads only
    distances, so it runs in few coordinates that preserve them.
    """
    mean = honest.mean(dim=0)
    centred = torch.cat([honest, torch.zeros_like(mean)[None]]).sub_(mean)
    short = coordinates(centred).double()
    points, towards_zero = short[:-1], short[-1]

    def displacement(share: float) -> float:
        vectors = torch.cat([points, (share * towards_zero).expand(F, -1)])
        nearest = torch.cdist(points, vectors).argsort(dim=1, stable=True)[:, :HONEST]
        return float(vectors[nearest].mean(dim=(0, 1)).norm())

    share = halving_search(displacement)
    sent, weights = torch.cat([points, share * towards_zero[None]]), torch.zeros(HONEST, HONEST + 1)
    for node in range(HONEST):
        peers = random.choice(np.delete(np.arange(HONEST), node), HONEST - F - 1, replace=False)
        heard = torch.tensor([node, *peers, *[HONEST] * F])
        kept = heard[[*aggregate_with_info("nearest-neighbour", sent[heard], f=F, own=0).kept]]
        weights[node] = kept.bincount(minlength=HONEST + 1) / len(kept)
    centred[-1] *= share
    return torch.addmm(mean, weights, centred), float(weights[:, -1].mean()) * (HONEST - F) / F


def halving_search(gain: Callable[[float], float]) -> float:
    """Returns an x ≥ 0 with a large gain(x). A step that would end below 0 is halved until it does not."""
    gains, at, step, growing = {0.0: gain(0.0)}, 0.0, 1.0, True
    best = 0.0
    for _ in range(EVALUATIONS - 1):
        move = step if growing or at < best else -step
        while at + move < 0:
            move /= 2
        at += move
        gains[at] = gain(at)
        best = max(gains, key=gains.__getitem__)
        growing = growing and best == at
        step *= 2 if growing else CONTRACTION
    return best
