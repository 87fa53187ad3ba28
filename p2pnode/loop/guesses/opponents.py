"""Finds out whether a script's optimizers may work against each other, as those of a GAN do."""

from contextlib import suppress
from itertools import combinations

from torch import nn
from torch.optim import Optimizer

from p2pnode.loop.guesses.objects import instances


def has_opponents(module: nn.Module) -> bool:
    """Whether two optimizers of this process train separate parts of the module. A script attaches only one."""
    own = set(module.parameters())
    parts = []
    for each in instances(Optimizer):
        with suppress(Exception):  # a wrapper that is not set up yet may raise anything
            parts.append(own.intersection(parameter for group in each.param_groups for parameter in group["params"]))
    return any(one.isdisjoint(other) for one, other in combinations(filter(None, parts), 2))
