"""The training loop of the workloads, and the two scores between which a network lies: alone and pooled."""

import copy
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from pathlib import Path
from statistics import fmean

import torch
from torch import Tensor, nn

from benchmarks.quality.long_workloads import LONG_WORKLOADS, ORDINARY_WORKLOADS, SCHEDULES
from benchmarks.quality.results import Result
from benchmarks.quality.workloads import SITES, WORKLOADS, Workload, cross_entropy
from p2pnode.config.class_shares import stated_floor
from p2pnode.errors import ConfigError
from p2pnode.extensions.user_code import import_object
from p2pnode.testbed.attacks.false_labels import mislabelled
from p2pnode.training.balance import Balance

BUILT_IN = WORKLOADS | LONG_WORKLOADS | ORDINARY_WORKLOADS | SCHEDULES


class Site:
    """A copy of a workload's script. Each of its steps joins one batch from each of the given parts.

    It trains a copy of the model. `vector` holds the trainable weights, and shares their memory.

    Attributes:
        steer: An attacker's function moves the vector by its gradient, in place of the optimizer.
        mislabels: An attacker takes the model's best wrong answers as its labels.
        balance: It adjusts the logits in training, if the workload balances its sites.
    """

    steer: Callable[[Tensor, Tensor], None] | None = None
    mislabels = False

    def __init__(self, work: Workload, model: nn.Module, parts: Sequence[int], seed: int) -> None:
        self.work, self.model, self.done = work, copy.deepcopy(model).train(), 0
        self.weights = [one for one in self.model.parameters() if one.requires_grad]
        self.shapes = tuple(one.shape for one in self.weights)
        self.vector = nn.utils.parameters_to_vector(self.weights).detach()
        nn.utils.vector_to_parameters(self.vector, self.weights)
        self.optimizer = work.optimizer(self.weights, lr=work.lr)
        self.batches = torch.cat([batches(work, part, seed) for part in parts], 1)
        self.balance = work.balance and work.balance(work.train[1][torch.cat([work.parts[part] for part in parts])])

    def train(self, steps: int) -> None:
        """Takes the next optimizer steps of the workload."""
        work, (x, y) = self.work, self.work.train
        for rows in self.batches[self.done : self.done + steps]:
            self.optimizer.param_groups[0]["lr"] = work.lr * work.schedule(self.done / work.steps)
            batch = mislabelled(self.model, x[rows], y[rows]) if self.mislabels else (x[rows], y[rows])
            with self.balance.adjusting() if self.balance else nullcontext():
                loss = (work.loss or cross_entropy)(self.model, *batch)
            torch.autograd.backward(loss)
            if 2 * self.done < work.steps:
                for frozen in self.weights[: work.frozen_at_first]:
                    frozen.grad = None
            if work.clip:
                nn.utils.clip_grad_norm_(self.weights, work.clip, foreach=True)
            if self.steer is None:
                self.optimizer.step()
            else:
                gradients = (torch.zeros_like(one) if one.grad is None else one.grad.to_dense() for one in self.weights)
                self.steer(self.vector, torch.cat([one.flatten() for one in gradients]))
            self.optimizer.zero_grad()
            self.done += 1


def batches(work: Workload, part: int, seed: int) -> Tensor:
    """Returns the rows of a part in shuffled epochs, or as its balance draws them, in the shape (steps, batch)."""
    if work.first_parts is not None:
        first, later = (replace(work, parts=parts, first_parts=None) for parts in (work.first_parts, work.parts))
        return torch.cat([batches(first, part, seed)[: work.steps // 2], batches(later, part, seed)[work.steps // 2 :]])
    rows, needed, random = work.parts[part], work.steps * work.batch, torch.Generator().manual_seed(10 * seed + part)
    if work.balance is not None:
        drawn = torch.multinomial(work.balance(work.train[1][rows]).weights, needed, replacement=True, generator=random)
        return rows[drawn].view(work.steps, -1)
    epochs = [rows[torch.randperm(len(rows), generator=random)] for _ in range(-(-needed // len(rows)))]
    return torch.cat(epochs)[:needed].view(work.steps, -1)


def prepare(name: str, data: Path, seed: int, sites: int = SITES) -> tuple[Workload, nn.Module]:
    """Returns a workload and its initial model. The name is that of a built-in one, or a function as FILE.py:NAME."""
    work = (BUILT_IN.get(name) or import_object(name, "workload"))(data, seed, sites)
    return work, initial_model(work, seed)


def initial_model(work: Workload, seed: int) -> nn.Module:
    """Seeds torch's global generator, and returns the model with which all sites begin."""
    torch.manual_seed(seed)
    return work.model()


def alone(work: Workload, seed: int, honest: int | None = None) -> float:
    """Returns the mean score of the first `honest` sites if each trains by itself. By default all sites are honest."""
    return without_network(work, seed, honest, pools=False).score


def pooled(work: Workload, seed: int, honest: int | None = None) -> float:
    """Returns the score of one script that joins the batches of the first `honest` sites, as DDP would."""
    return without_network(work, seed, honest, pools=True).score


def share_closed(score: float, alone: float, pooled: float) -> float:
    """Returns the share of the gap from one site alone to pooled training that this score closes."""
    return (score - alone) / (pooled - alone)


def without_network(work: Workload, seed: int, honest: int | None, *, pools: bool) -> Result:
    """Returns the score and the loss of `pooled`, or else of `alone`."""
    model, sites = initial_model(work, seed), list(range(honest or len(work.parts)))
    results = []
    for parts in [sites] if pools else [[part] for part in sites]:
        site = Site(work, model, parts, seed)
        site.train(work.steps)
        results.append((work.score(site.model), work.test_loss(site.model), work.honest_loss(site.model, len(sites))))
    score, loss, honest_loss = map(fmean, zip(*results, strict=True))
    return Result(score, loss=loss, honest_loss=honest_loss)


def balanced(work: Workload, f: int) -> Workload:
    """Returns the workload as a new network of `consensus` with `--balance` trains it. All sites report true counts.

    Raises:
        ConfigError: if the workload has no classes.
    """
    if work.loss is not None:
        raise ConfigError("--columns balanced: a workload has no classes", remedy="leave out table, vae and gpt")
    counts = tuple(map(float, work.train[1][torch.cat(work.parts)].bincount()))
    floor = stated_floor("consensus", f, balance=True)
    return replace(work, balance=partial(Balance, shares=lambda: counts, floor=floor))
