"""Deals the rows of a task out to unlike sites, and lets a faulty site record its rows wrongly."""

import math
from pathlib import Path

import numpy as np
import torch
from torch import Tensor, nn

from benchmarks.diagnosis.models import INTENTS, LETTERS, WORDS
from benchmarks.diagnosis.networks import NetworkPlan, SitePlan
from benchmarks.quality.data import Samples, images, passage_sets, question_sets

_ROWS_MIN = 60


def rows_of_sites(plan: NetworkPlan, data: Path) -> list[Samples]:
    """Returns each site's rows in a random order, as that site has recorded them, rightly or not."""
    random = np.random.default_rng(plan.seed)
    sizes = np.array([site.size for site in plan.sites])
    if plan.task == "table":
        parts = [_table(random, round(600 * size), shift=0.3 / plan.alpha**0.3) for size in sizes]
    else:
        x, y = _all_rows(plan.task, data)
        if plan.task == "letters":  # Each site has a contiguous part of the text.
            owners = (sizes.cumsum() / sizes.sum() * len(y)).searchsorted(np.arange(len(y)))
        else:
            owners = _owners(random, y, sizes, plan.alpha)
        shuffled = (random.permutation(np.flatnonzero(owners == index)) for index in range(len(sizes)))
        parts = [(x[rows], y[rows]) for rows in map(torch.from_numpy, shuffled)]
    return [_recorded(plan, site, *rows) for site, rows in zip(plan.sites, parts, strict=True)]


def _all_rows(task: str, data: Path) -> Samples:
    match task:
        case "digits":
            from sklearn.datasets import load_digits  # It takes a second to load.

            pixels, digits = load_digits(return_X_y=True)
            return torch.tensor(pixels / 16).float(), torch.tensor(digits)
        case "questions":
            (x, y), _, _ = question_sets(data / "banking77")
            x, y = x[y < INTENTS, :16], y[y < INTENTS]
            return torch.unique(x, return_inverse=True)[1].clamp(max=WORDS - 1), y
        case "letters":
            (x, y), _ = passage_sets(data / "shakespeare")
            return x[:, :4], y[:, 3]
    x, y = images(data / ("mnist" if task == "mlp" else "fashion-mnist"), "t10k", 10_000)
    return nn.functional.avg_pool2d(x.view(-1, 28, 28), 2).flatten(1), y


def _owners(random: np.random.Generator, labels: Tensor, sizes: np.ndarray, alpha: float) -> np.ndarray:
    """Returns the site of each row. It draws again until every site has some rows."""
    while True:
        shares = random.dirichlet([alpha] * len(sizes), int(labels.max()) + 1) * sizes
        bounds = (shares / shares.sum(axis=1, keepdims=True)).cumsum(axis=1)[:, :-1]
        owners: np.ndarray = (random.random((len(labels), 1)) > bounds[labels.numpy()]).sum(axis=1)
        if np.bincount(owners, minlength=len(sizes)).min() >= _ROWS_MIN:
            return owners


def _table(random: np.random.Generator, rows: int, shift: float) -> Samples:
    """Returns rows of Friedman's first regression problem, whose features are shifted at this site."""
    x = torch.tensor(shift * random.normal(size=10) + random.normal(size=(rows, 10))).float()
    a, b, c, d, e = torch.special.ndtr(x).T[:5]
    y = 10 * torch.sin(math.pi * a * b) + 20 * (c - 0.5) ** 2 + 10 * d + 5 * e
    return x, (y + torch.tensor(random.normal(size=rows)).float() - 14) / 5


def _recorded(plan: NetworkPlan, site: SitePlan, x: Tensor, y: Tensor) -> Samples:
    def other_order(count: int) -> Tensor:
        return torch.randperm(count, generator=torch.Generator().manual_seed(plan.seed))

    if x.is_floating_point():
        x = x * site.contrast * (site.factor if site.fault == "units" else 1)
    if site.fault == "classes":
        return x, other_order(INTENTS if plan.task == "questions" else 10)[y]
    if site.fault == "words" and plan.task == "letters":
        return other_order(LETTERS)[x], other_order(LETTERS)[y]
    if site.fault == "words":  # The padding keeps its number.
        return torch.where(x > 0, other_order(WORDS - 1)[x - 1] + 1, 0), y
    return x, y
