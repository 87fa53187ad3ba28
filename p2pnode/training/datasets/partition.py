"""Selects a node's part of the training set, and the mini-batch of each step.

Both are pure functions of the genesis seed, the node's index and the step. So a restarted node draws the same samples.
Each purpose has its own random stream.
"""

import math
from enum import IntEnum
from functools import lru_cache

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from p2pnode.errors import ConfigError

_SHARE_MIN = 1e-6
"""Least share of a label, before scaling: a label that no node drew still needs nodes."""

_SCALINGS = 500
"""Enough for parts of nearly equal size at any alpha."""


class Stream(IntEnum):
    """Purposes with a random stream of their own. Changing a number changes every run."""

    INITIALISATION = 0
    PARTITION = 1
    BATCH = 2
    LAYERS = 3
    SAMPLES = 4
    EVALUATION = 5
    CODE = 6
    PRIVACY = 7


def seed_sequence(seed: int, stream: Stream, *key: int) -> np.random.SeedSequence:
    """The seed of one stream, independent of all others.

    Args:
        seed: the genesis seed, ≥ 0, of any size.
        key: numbers ≥ 0 that separate the draws of one stream, such as node and step.
    """
    return np.random.SeedSequence(seed, spawn_key=(stream, *key))


def partition(labels: Tensor | range, node: int, nodes: int, seed: int, alpha: float | None) -> Tensor:
    """The training samples of one node, the same in every process. No two nodes share a sample.

    Without alpha the split is i.i.d.: parts of one shuffle, ⌊N/nodes⌋ samples each. With alpha each node draws label
    proportions from Dirichlet(alpha, ..., alpha). They are then scaled so that every sample has a node, and all nodes
    have nearly as many.

    Args:
        labels: (N,) or (N, 1) integers, of the whole training set. Without alpha only the length matters.
        alpha: None, or the concentration, > 0 and finite. The smaller, the fewer labels a node has.

    Returns:
        (s,) int64 indices into the training set, ascending.

    Raises:
        ConfigError: if a number is out of range, or alpha is given and the labels are not classes.

    Source: MoNNA (arXiv 2209.10931), released experiments. There, nodes with alpha draw independently, so some samples
    have several nodes and others none.
    """
    size = part_size(len(labels), node, nodes)
    if alpha is None:
        part = _partition_generator(seed).permutation(len(labels))[node * size : (node + 1) * size]
    else:
        part = _dirichlet_parts(labels, nodes, seed, alpha)[node]
    return torch.from_numpy(np.sort(part))


def batch(samples: int, size: int, seed: int, node: int, t: int, weights: Tensor | None = None) -> Tensor:
    """The mini-batch of step t: (size,) int64, distinct positions in a part of `samples`, each equally likely.

    Args:
        weights: (samples,) ≥ 0, not all 0. Positions are then drawn in proportion to them, and may repeat.
    """
    if weights is not None:
        return weighted_batch(cumulative(weights), size, seed, node, t)
    rng = np.random.default_rng(seed_sequence(seed, Stream.BATCH, node, t))
    return torch.from_numpy(rng.choice(samples, size, replace=False, shuffle=False))


def cumulative(weights: Tensor) -> Tensor:
    """The share of the weights up to each one; float64."""
    sums = weights.double().cumsum(0)
    return sums / sums[-1]


def weighted_batch(shares: Tensor, size: int, seed: int, node: int, t: int) -> Tensor:
    """`batch` for `cumulative` weights, without a pass over all samples."""
    rng = np.random.default_rng(seed_sequence(seed, Stream.BATCH, node, t))
    return torch.searchsorted(shares, torch.from_numpy(rng.random(size)), right=True)


def growing_batch_size(samples: int, least: int, t: int) -> int:
    """The size of a growing mini-batch at step t: t + 1, within least..samples.

    An agreement on gradients errs by a multiple of the distance between honest ones. With a constant batch size, noise
    alone would leave an error that no number of steps removes.

    Source: Collaborative learning (arXiv 2008.00742): b_t = t, counted from 1.
    """
    return min(samples, max(least, t + 1))


def part_size(samples: int, node: int, nodes: int) -> int:
    """The number of samples of each node.

    Raises:
        ConfigError: if there are fewer samples than nodes, or no such node.
    """
    if not 1 <= nodes <= samples:
        raise ConfigError(
            f"nodes: {nodes} nodes cannot share {samples} training samples; use 1 to {samples} nodes",
            code="data.fewer-samples-than-nodes",
        )
    if not 0 <= node < nodes:
        raise ConfigError(
            f"node: {node} is not an index among {nodes} nodes; use 0 to {nodes - 1}", code="node.index-out-of-range"
        )
    return samples // nodes


def _partition_generator(seed: int) -> np.random.Generator:
    return np.random.default_rng(seed_sequence(seed, Stream.PARTITION))


@lru_cache(maxsize=1)  # a simulation asks for each node's part
def _dirichlet_parts(labels: Tensor | range, nodes: int, seed: int, alpha: float) -> list[npt.NDArray[np.int64]]:
    """The samples of every node."""
    if not (alpha > 0 and math.isfinite(alpha)):
        raise ConfigError(
            f"alpha: {alpha} is not a Dirichlet concentration; use a number above 0, or none for i.i.d.",
            code="option.alpha-out-of-range",
        )
    found, rng = np.asarray(labels), _partition_generator(seed)
    if found.shape[1:] == (1,):
        found = found[:, 0]
    if found.ndim != 1 or not np.issubdtype(found.dtype, np.integer):
        raise ConfigError("alpha: the labels are not classes", remedy="leave it out", code="data.labels-not-classes")
    classes, counts = np.unique(found, return_counts=True)
    shares = rng.dirichlet(np.full(len(classes), alpha), size=nodes) + _SHARE_MIN
    for _ in range(_SCALINGS):  # Sinkhorn: alternately as many samples for each node, and all samples of each label
        shares *= len(found) / nodes / shares.sum(axis=1, keepdims=True)
        shares *= counts / shares.sum(axis=0)
    parts: list[list[npt.NDArray[np.int64]]] = [[] for _ in range(nodes)]
    for each, share in zip(classes, shares.T, strict=True):
        order = rng.permutation(nodes)  # else the same nodes would lose by rounding at every label
        ends = np.rint(share[order].cumsum()).astype(np.int64)
        samples = rng.permutation(np.flatnonzero(found == each))
        for node, drawn in zip(order, np.split(samples, ends[:-1]), strict=True):
            parts[node].append(drawn)
    return [np.concatenate(part) for part in parts]
