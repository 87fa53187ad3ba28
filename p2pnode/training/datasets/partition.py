"""Selects a node's part of the training set, and the mini-batch of each step.

Both are pure functions of the seed in the genesis, the node's index and the step, so a restarted node draws the same
samples. Each purpose has its own random stream.
"""

import math
from collections.abc import Mapping
from enum import IntEnum
from functools import lru_cache

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from p2pnode.errors import ConfigError

_SHARE_MIN = 1e-6
"""This small number is added to each node's Dirichlet share of each label, before the shares are scaled.

Without it, the samples of a label that no node drew could not be given to any node.
"""

_SCALINGS = 500
"""The Sinkhorn scaling of the nodes' label shares takes this many iterations.

That is enough to give all nodes nearly the same number of samples at any alpha.
"""


class Stream(IntEnum):
    """Each value names one purpose of randomness, which gets its own independent stream from the seed in the genesis.

    Changing one of these numbers would change the results of every run.
    """

    INITIALISATION = 0
    PARTITION = 1
    BATCH = 2
    LAYERS = 3
    SAMPLES = 4
    EVALUATION = 5
    CODE = 6
    PRIVACY = 7


def seed_sequence(seed: int, stream: Stream, *key: int) -> np.random.SeedSequence:
    """Derives an independent NumPy seed for one purpose and key from the network's seed.

    Args:
        seed: the seed in the genesis, a non-negative integer of any size.
        stream: the purpose of the random numbers.
        key: non-negative integers that separate the draws within one stream, such as the node's index and the step.
    """
    return np.random.SeedSequence(seed, spawn_key=(stream, *key))


def partition(labels: Tensor | range, node: int, nodes: int, seed: int, alpha: float | None) -> Tensor:
    """Returns the indices of one node's part of the training set. No two nodes share a sample.

    Every process computes the same parts. Without alpha the split is IID: each node gets ⌊N/nodes⌋ samples of one
    shuffle. With alpha the split is non-IID: each node draws its proportions of the labels from Dirichlet(alpha, ...,
    alpha). The proportions are then scaled so that every sample has a node, and all nodes have nearly the same number
    of samples.

    The source is the released experiments of MoNNA (arXiv 2209.10931). There, nodes with alpha draw independently, so
    some samples have several nodes and others have none.

    Args:
        labels: the integer labels of the whole training set, of shape (N,) or (N, 1). Without alpha, only their number
            matters.
        node: the node's index, from 0 to `nodes` - 1.
        alpha: the concentration, a positive and finite number, or None. The smaller it is, the fewer labels a node has.

    Returns:
        The ascending int64 indices of the node's samples in the training set.

    Raises:
        ConfigError: if a number is out of range, or if alpha is given and the labels are not classes.
    """
    size = part_size(len(labels), node, nodes)
    if alpha is None:
        part = _partition_generator(seed).permutation(len(labels))[node * size : (node + 1) * size]
    else:
        part = _dirichlet_parts(labels, nodes, seed, alpha)[node]
    return torch.from_numpy(np.sort(part))


def batch(samples: int, size: int, seed: int, node: int, t: int, weights: Tensor | None = None) -> Tensor:
    """Returns the mini-batch of a node's step `t`, as `size` int64 positions among its `samples` samples.

    The same arguments always give the same batch. Without weights, the positions are distinct and equally likely.

    Args:
        weights: a non-negative weight for each sample, not all of them 0. The positions are then drawn in proportion to
            the weights, and may repeat.
    """
    return batches(samples, {t: size}, seed, node, None if weights is None else cumulative(weights))


def cumulative(weights: Tensor) -> Tensor:
    """Returns the running sums of the samples' weights in float64, normalized so that the last one is 1."""
    sums = weights.double().cumsum(0)
    return sums / sums[-1]


def batches(samples: int, sizes: Mapping[int, int], seed: int, node: int, shares: Tensor | None) -> Tensor:
    """Returns the `batch` of each of several steps, joined. That takes a fraction of the time of separate draws.

    Args:
        sizes: the size of the batch, by step.
        shares: the `cumulative` weights, if there are any. A draw therefore needs no pass over all samples.
    """
    seeds = [seed_sequence(seed, Stream.BATCH, node, t) for t in sizes]
    draws = list(zip(map(np.random.default_rng, seeds), sizes.values(), strict=True))
    if shares is None:
        positions = [rng.choice(samples, size, replace=False, shuffle=False) for rng, size in draws]
        return torch.from_numpy(np.concatenate(positions))
    uniform = np.concatenate([rng.random(size) for rng, size in draws])
    return torch.searchsorted(shares, torch.from_numpy(uniform), right=True)


def growing_batch_size(samples: int, least: int, t: int) -> int:
    """Returns the size of a growing mini-batch at step `t`. It is t + 1, but at least `least` and at most `samples`.

    The error of an agreement on gradients is a multiple of the distance between the honest gradients. With a constant
    batch size, the sampling noise alone would leave an error that no number of steps removes.

    The source is Collaborative learning (arXiv 2008.00742), which has b_t = t for steps that count from 1.
    """
    return min(samples, max(least, t + 1))


def part_size(samples: int, node: int, nodes: int) -> int:
    """Returns the number of samples that each node gets if `samples` samples are split evenly among the nodes.

    Raises:
        ConfigError: if there are fewer samples than nodes, or `node` is not the index of a node.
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


@lru_cache(maxsize=1)  # A simulation asks for the same split once for each node.
def _dirichlet_parts(labels: Tensor | range, nodes: int, seed: int, alpha: float) -> list[npt.NDArray[np.int64]]:
    """Returns each node's sample indices in a split of the training set by Dirichlet(alpha) label proportions."""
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
    # Sinkhorn's scaling alternately gives all nodes equally many samples, and hands out all samples of each label.
    for _ in range(_SCALINGS):
        shares *= len(found) / nodes / shares.sum(axis=1, keepdims=True)
        shares *= counts / shares.sum(axis=0)
    parts: list[list[npt.NDArray[np.int64]]] = [[] for _ in range(nodes)]
    for each, share in zip(classes, shares.T, strict=True):
        # The nodes are shuffled, because otherwise the same nodes would lose samples by rounding at every label.
        order = rng.permutation(nodes)
        ends = np.rint(share[order].cumsum()).astype(np.int64)
        samples = rng.permutation(np.flatnonzero(found == each))
        for node, drawn in zip(order, np.split(samples, ends[:-1]), strict=True):
            parts[node].append(drawn)
    return [np.concatenate(part) for part in parts]
