"""Workloads whose honest updates grow or shrink by orders of magnitude. The cap on growth must let them learn."""

import math
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

from torch import nn

from benchmarks.quality.long_workloads import long_adam, long_alike, long_sgd
from benchmarks.quality.workloads import SITES, Workload

_STEPS = 2000


def warm_up(data: Path, seed: int, sites: int = SITES) -> Workload:
    """The rate of `long_sgd` rises from zero for half of the run."""
    return replace(long_sgd(data, seed, sites), steps=_STEPS, schedule=lambda done: min(1.0, 2 * done))


def restarts(data: Path, seed: int, sites: int = SITES) -> Workload:
    """The rate of `long_sgd` falls to zero as a cosine, three times."""
    work = long_sgd(data, seed, sites)
    return replace(work, steps=_STEPS, schedule=lambda done: (1 + math.cos(math.pi * (3 * done % 1))) / 2)


def unfrozen(data: Path, seed: int, sites: int = SITES) -> Workload:
    """`long_adam` trains only its last layer in the first half of the run."""
    return replace(long_adam(data, seed, sites), steps=_STEPS, frozen_at_first=2, batched=False)


def new_data(data: Path, seed: int, sites: int = SITES) -> Workload:
    """The sites of `long_alike` have only two digits in the first half of the run, so their loss nears zero."""
    work = long_alike(data, seed, sites)
    return replace(work, steps=_STEPS, first_parts=[rows[work.train[1][rows] < 2] for rows in work.parts])


def small_start(data: Path, seed: int, sites: int = SITES) -> Workload:
    """The weights of `long_sgd` begin near zero, so the updates grow together with them."""
    work = long_sgd(data, seed, sites)

    def model() -> nn.Module:
        small = work.model()
        for weights in small.parameters():
            weights.detach().mul_(0.01)
        return small

    return replace(work, steps=_STEPS, model=model)


SCHEDULES: dict[str, Callable[[Path, int, int], Workload]] = {
    one.__name__: one for one in (warm_up, restarts, unfrozen, new_data, small_start)
}
