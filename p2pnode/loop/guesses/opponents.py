"""Finds out whether a script's optimizers may work against each other, as those of a GAN do."""

from contextlib import suppress
from itertools import combinations

from torch import nn
from torch.optim import Optimizer

from p2pnode.loop.guesses.objects import instances


def has_opponents(module: nn.Module) -> bool:
    """Returns True if two optimizers of this process train disjoint parts of the module, as those of a GAN do."""
    return any(one.isdisjoint(other) for (_, one), (_, other) in combinations(optimizers_of(module), 2))


def optimizers_of(module: nn.Module) -> list[tuple[Optimizer, set[nn.Parameter]]]:
    """Returns each optimizer that trains a part of the module, with the parameters of that part.

    It searches the process for optimizers, because a script gives `attach` only one of them.
    """
    own = set(nn.Module.parameters(module))
    found = []
    for each in instances(Optimizer):
        # A wrapper that is not set up yet may raise any exception.
        with suppress(Exception):
            if part := own.intersection(parameter for group in each.param_groups for parameter in group["params"]):
                found.append((each, part))
    return found
