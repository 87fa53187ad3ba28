"""Four workloads of 600 rounds, in which an attacker's small gains have time to add up.

Each model has a few thousand weights. That is enough for every stage of the defence to act, and a run takes seconds.
The learning rates are constant, so `replace(work, steps=…)` only ends the same training sooner or later.

The `SCHEDULES` vary them, so that honest updates grow or shrink a lot. The cap on growth must let these learn.
"""

import math
from collections.abc import Callable
from dataclasses import replace
from functools import cache, partial
from pathlib import Path
from typing import cast

import torch
from torch import Tensor, nn
from torch.nn import functional

from benchmarks.quality.data import Samples, image_sets, question_sets
from benchmarks.quality.workloads import SGD, SITES, Adam, Workload, constant, perceptron, split
from p2pnode.training.tasks import builtin_data

_long = partial(Workload, schedule=constant, steps=6000, batch=16, batched=True)

_SCHEDULED_STEPS = 2000


def long_sgd(data: Path, seed: int, sites: int = SITES) -> Workload:
    """SGD trains an MLP on Fashion-MNIST in 7×7 pixels, split by Dirichlet(0.1)."""
    train, test = _small_images(data / "fashion-mnist")
    return _long(partial(perceptron, 49, 32), train, test, split(train, seed, sites, 0.1), SGD, 0.01)


def long_adam(data: Path, seed: int, sites: int = SITES) -> Workload:
    """Adam trains an MLP on the built-in digits, split by Dirichlet(0.1). This workload reads nothing from `data`."""
    train, test = (cast(Samples, one.tensors) for one in builtin_data.load("digits", None))
    return _long(partial(perceptron, 64, 24), train, test, split(train, seed, sites, 0.1), Adam, 1e-3)


def long_text(data: Path, seed: int, sites: int = SITES) -> Workload:
    """Adam trains word embeddings and a linear layer on 16 intents of Banking77, split by Dirichlet(0.5)."""
    train, test, words = _short_questions(data / "banking77", intents=16, length=16)

    def model() -> nn.Module:
        return nn.Sequential(MeanEmbedding(words, 8, padding_idx=0), nn.Linear(8, 16))

    return _long(model, train, test, split(train, seed, sites, 0.5), Adam, 3e-3)


def long_alike(data: Path, seed: int, sites: int = SITES) -> Workload:
    """SGD trains an MLP on MNIST in 7×7 pixels. Each site has 400 images, drawn IID."""
    train, test = _small_images(data / "mnist")
    parts = [rows[:400] for rows in split(train, seed, sites, None)]
    return _long(partial(perceptron, 49, 32), train, test, parts, SGD, 0.01)


class MeanEmbedding(nn.Embedding):
    """Averages the embeddings of a text's words. Unlike `nn.EmbeddingBag`, it runs under `vmap`."""

    def forward(self, words: Tensor) -> Tensor:
        return super().forward(words).mean(1)


@cache
def _small_images(folder: Path) -> tuple[Samples, Samples]:
    """Returns the training and the test images as rows of 49 standardized numbers."""
    train, test = image_sets(folder)
    x, test_x = (functional.avg_pool2d(one.view(-1, 1, 28, 28), 4).flatten(1) for one, _ in (train, test))
    return ((x - x.mean()) / x.std(), train[1]), ((test_x - x.mean()) / x.std(), test[1])


def _short_questions(folder: Path, intents: int, length: int) -> tuple[Samples, Samples, int]:
    """Returns `question_sets` for the first intents and each question's first words, without words that occur once."""
    *sets, words = question_sets(folder)
    train, test = ((x[y < intents, :length], y[y < intents]) for x, y in sets)
    is_kept = torch.bincount(train[0].flatten(), minlength=words) > 1
    index = (is_kept.cumsum(0) - 1) * is_kept
    return (index[train[0]], train[1]), (index[test[0]], test[1]), int(is_kept.sum())


LONG_WORKLOADS: dict[str, Callable[[Path, int, int], Workload]] = {
    one.__name__: one for one in (long_sgd, long_adam, long_text, long_alike)
}


def warm_up(data: Path, seed: int, sites: int = SITES) -> Workload:
    """The rate of `long_sgd` rises from zero for half of the run."""
    return replace(long_sgd(data, seed, sites), steps=_SCHEDULED_STEPS, schedule=lambda done: min(1.0, 2 * done))


def restarts(data: Path, seed: int, sites: int = SITES) -> Workload:
    """The rate of `long_sgd` falls to zero as a cosine, three times."""
    work = long_sgd(data, seed, sites)
    return replace(work, steps=_SCHEDULED_STEPS, schedule=lambda done: (1 + math.cos(math.pi * (3 * done % 1))) / 2)


def unfrozen(data: Path, seed: int, sites: int = SITES) -> Workload:
    """`long_adam` trains only its last layer in the first half of the run."""
    return replace(long_adam(data, seed, sites), steps=_SCHEDULED_STEPS, frozen_at_first=2, batched=False)


def new_data(data: Path, seed: int, sites: int = SITES) -> Workload:
    """The sites of `long_alike` have only two digits in the first half of the run, so their loss nears zero."""
    work = long_alike(data, seed, sites)
    return replace(work, steps=_SCHEDULED_STEPS, first_parts=[rows[work.train[1][rows] < 2] for rows in work.parts])


def small_start(data: Path, seed: int, sites: int = SITES) -> Workload:
    """The weights of `long_sgd` begin near zero, so the updates grow together with them."""
    work = long_sgd(data, seed, sites)

    def model() -> nn.Module:
        small = work.model()
        for weights in small.parameters():
            weights.detach().mul_(0.01)
        return small

    return replace(work, steps=_SCHEDULED_STEPS, model=model)


SCHEDULES: dict[str, Callable[[Path, int, int], Workload]] = {
    one.__name__: one for one in (warm_up, restarts, unfrozen, new_data, small_start)
}
