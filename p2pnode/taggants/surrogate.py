"""Trains the owner's model, which stands in for the unknown models of others."""

import math
from collections.abc import Callable

import torch
from torch import Tensor, nn
from torch.nn import functional

from p2pnode.training.tasks.task import Task

BATCH, LR = 128, 0.004

_DECAY, _WARM_UP = 0.05, 0.1


def factory_of(task: Task) -> Callable[[], nn.Module]:
    """Makes the task's model, in the faster layout if the task allows it."""
    if not task.channels_last:
        return task.factory
    return lambda: nn.utils.convert_conv2d_weight_memory_format(task.factory(), torch.channels_last)


def train(
    module: nn.Module,
    features: Tensor,
    targets: Tensor,
    epochs: float,
    augment: Callable[[Tensor], Tensor] = lambda batch: batch,
    progress: Callable[[float], None] = lambda _: None,
    lr: float = LR,
) -> nn.Module:
    """Train by AdamW, and return the module in evaluation mode. Batches follow torch's global randomness.

    The learning rate rises and then falls to zero, so that the result does not depend on the last few batches.

    Args:
        targets: classes (N,), or their probabilities (N, C).
        progress: called with the part that is done.
        lr: the highest learning rate.
    """
    optimiser = torch.optim.AdamW(module.train().parameters(), weight_decay=_DECAY, fused=True)
    per_epoch = math.ceil(len(features) / BATCH)
    steps = math.ceil(epochs * per_epoch)
    for step in range(steps):
        if step % per_epoch == 0:
            batches = torch.randperm(len(features), device="cpu").tensor_split(per_epoch)
        rows, done = batches[step % per_epoch], (step + 0.5) / steps
        optimiser.param_groups[0]["lr"] = lr * min(done / _WARM_UP, (1 - done) / (1 - _WARM_UP))
        optimiser.zero_grad()
        outputs = module(augment(features.index_select(0, rows)))
        torch.autograd.backward(functional.cross_entropy(outputs, targets[rows]))
        optimiser.step()
        progress(done)
    return module.eval()


@torch.no_grad()
def scores(module: nn.Module, features: Tensor) -> Tensor:
    """The outputs for all rows, (N, C)."""
    return torch.cat([module(part) for part in torch.split(features, BATCH)])
