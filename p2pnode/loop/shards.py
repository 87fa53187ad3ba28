"""Splits one data set among the members of a testnet, as if each were a site with data of its own."""

import os
from collections.abc import Sequence
from typing import Any

import numpy as np
import torch

from p2pnode.loop import environment
from p2pnode.training.datasets.partition import partition
from p2pnode.training.devices import CPU
from p2pnode.training.host_copies import each_on_host

used_labels = False
"""This becomes True once this process has split data by their labels, which shows that `--alpha` has an effect."""


def shard(labels: int | Sequence[Any] | np.ndarray | torch.Tensor) -> list[int]:
    """Returns the indices of the samples that belong to this member of a testnet.

    Outside a testnet, a site keeps all its samples. No two members share a sample. The split is IID, or follows
    Dirichlet proportions of the classes if the testnet has `--alpha`.

    Args:
        labels: Give the class of each sample, as an integer or a name, or give only the number of samples.

    Raises:
        ConfigError: There are fewer samples than members, or `--alpha` finds no classes.
    """
    global used_labels
    index, nodes = int(os.environ.get(environment.INDEX, 0)), int(os.environ.get(environment.NODES, 1))
    seed, alpha = int(os.environ.get(environment.SEED, 0)), os.environ.get(environment.ALPHA)
    if isinstance(labels, int) or not alpha:
        return partition(range(labels if isinstance(labels, int) else len(labels)), index, nodes, seed, None).tolist()
    used_labels = True
    classes = np.asarray(labels_on_host(labels))
    if classes.dtype.kind in "bOSU":
        classes = np.unique(classes, return_inverse=True)[1]
    return partition(torch.tensor(classes, device=CPU), index, nodes, seed, float(alpha)).tolist()


def labels_on_host(labels: Sequence[Any] | np.ndarray | torch.Tensor) -> Sequence[Any] | np.ndarray | torch.Tensor:
    """Returns the labels in a form that NumPy can read, also if they are one tensor on a GPU or a list of such."""
    if isinstance(labels, torch.Tensor):
        return labels.detach().cpu()
    if not isinstance(labels, list | tuple) or torch.Tensor not in set(map(type, labels)):
        return labels
    tensors = each_on_host((each for each in labels if isinstance(each, torch.Tensor)), copied=False)
    return [next(tensors) if isinstance(each, torch.Tensor) else each for each in labels]
