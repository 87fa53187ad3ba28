"""Workloads of 600 rounds, and the `ORDINARY_WORKLOADS` of 300, in which an attacker's small gains have time to add up.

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
from p2pnode.errors import ConfigError
from p2pnode.training.tasks import builtin_data

_long = partial(Workload, schedule=constant, steps=6000, batch=16, batched=True)

_ORDINARY_STEPS, _SCHEDULED_STEPS = 3000, 2000

_CAMERAS = (
    (0, 0, 1.0), (3, 0, 0.5), (0, 3, 2.0), (-3, -3, 1.0), (-3, 2, 0.7),
    (2, -3, 1.5), (3, 3, 1.0), (-2, 0, 2.0), (0, -2, 0.5),
)  # fmt: skip
"""Each site of `long_shifted` moves its images by so many pixels down and right, and raises them to this power."""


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


def long_ordinary(data: Path, seed: int, sites: int = SITES) -> Workload:
    """SGD trains the MLP of `long_sgd`, split by Dirichlet(0.5)."""
    work = long_sgd(data, seed, sites)
    return replace(work, parts=split(work.train, seed, sites, 0.5), steps=_ORDINARY_STEPS)


def long_cnn(data: Path, seed: int, sites: int = SITES) -> Workload:
    """SGD trains two convolutions and a linear layer on the images and the split of `long_ordinary`."""

    def model() -> nn.Module:
        first, second = Convolution(7, 1, 8, kernel=3, stride=2), Convolution(3, 8, 16, kernel=2, stride=1)
        return nn.Sequential(first, nn.ReLU(), second, nn.ReLU(), nn.Linear(64, 10))

    return replace(long_ordinary(data, seed, sites), model=model)


def long_shifted(data: Path, seed: int, sites: int = SITES) -> Workload:
    """SGD trains the MLP of `long_sgd` on IID labels, but each site has a camera with its own offset and contrast.

    The test images come in equal shares from the cameras of the honest sites, which are all but the last one or two.
    """
    if sites > len(_CAMERAS):
        raise ConfigError(f"long_shifted: it has no cameras for {sites} sites", remedy=f"use {len(_CAMERAS)} or fewer")
    work = replace(long_sgd(data, seed, sites), steps=_ORDINARY_STEPS)
    parts, honest = split(work.train, seed, sites, None), sites - (sites - 1) // 3
    x, test_x = work.train[0].clone(), work.test[0].clone()
    for site, rows in enumerate(parts):
        train, test = _small_images(data / "fashion-mnist", _CAMERAS[site])
        x[rows] = train[0][rows]
        if site < honest:
            test_x[site::honest] = test[0][site::honest]
    return replace(work, train=(x, work.train[1]), test=(test_x, work.test[1]), parts=parts)


class Convolution(nn.Conv2d):
    """Convolves square images of this `side` by one matrix product, which is fast under `vmap`.

    Each image and each result is a row of numbers, in the order (height, width, channels).
    """

    def __init__(self, side: int, inputs: int, outputs: int, kernel: int, stride: int) -> None:
        super().__init__(inputs, outputs, kernel, stride)
        places = torch.arange(side * side * inputs).view(side, side, inputs)
        self._patches = places.unfold(0, kernel, stride).unfold(1, kernel, stride).flatten()

    def forward(self, images: Tensor) -> Tensor:
        kernels = self.weight.flatten(1)
        patches = torch.unflatten(images.index_select(1, self._patches), 1, (-1, kernels.shape[1]))
        return functional.linear(patches, kernels, self.bias).flatten(1)


class MeanEmbedding(nn.Embedding):
    """Averages the embeddings of a text's words. Unlike `nn.EmbeddingBag`, it runs under `vmap`."""

    def forward(self, words: Tensor) -> Tensor:
        return super().forward(words).mean(1)


@cache
def _small_images(folder: Path, camera: tuple[int, int, float] = _CAMERAS[0]) -> tuple[Samples, Samples]:
    """Returns the training and the test images as rows of 49 standardized numbers."""
    (train, test), (down, right, power) = image_sets(folder), camera
    moved = (functional.pad(one.view(-1, 1, 28, 28), (right, -right, down, -down)) for one, _ in (train, test))
    x, test_x = (functional.avg_pool2d(one, 4).flatten(1) ** power for one in moved)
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

ORDINARY_WORKLOADS: dict[str, Callable[[Path, int, int], Workload]] = {
    one.__name__: one for one in (long_ordinary, long_cnn, long_shifted)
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
