"""The rules of the closing round. They take more than 2f inputs, of which f may hold any bits.

A run that leaves one of 3f+1 sites out has only 2f inputs if f honest sites miss the round. The result is then still
the same at all members, but the Byzantine ones can move it anywhere.
"""

from collections import Counter
from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from p2pnode.aggregation import trimming
from p2pnode.arrays.vectors import Vector
from p2pnode.protocols.committee import all_but_faulty, honest_majority_quorum, one_honest_quorum
from p2pnode.updates.kernels import chunks, ieee_arithmetic

_LARGEST = float(np.finfo(np.float32).max)

_DEAD = 1e-9
"""A channel with this variance is constant for torch, which adds 1e-5 to it. Any larger variance suits it, too."""


def trimmed_mean(rows: Sequence[NDArray[Any]], f: int) -> Vector:
    """`trimming.trimmed_mean` of long rows with any bits: finite, and equal on all machines."""
    mean = np.empty(len(rows[0]), np.float32)
    with ieee_arithmetic(), np.errstate(all="ignore"):
        for chunk in chunks(len(mean)):
            values = np.nan_to_num(np.array([row[chunk] for row in rows], np.float64)).clip(-_LARGEST, _LARGEST)
            mean[chunk] = trimming.trimmed_mean(values, f)
    return mean


def pooled_statistics(rows: Sequence[Vector], f: int) -> Vector:
    """Means and then variances of all sites' data together. A variance includes how far the sites' means are apart.

    A channel may be dead at some sites. Trimming could then leave a variance near zero, which magnifies the others'
    activations. So it is raised towards 1 as far as the living sites allow. Sites without finite statistics are left
    out, and if all are, the result is NaN.
    """
    sites = [np.split(row, 2) for row in rows if np.isfinite(row).all()]
    if not sites:
        return np.full(len(rows[0]), np.nan, np.float32)
    centre = trimmed_mean([mean for mean, _ in sites], f)
    with ieee_arithmetic(), np.errstate(all="ignore"):
        spreads = [variance + np.square(mean.astype(np.float64) - centre) for mean, variance in sites]
        pooled = trimmed_mean(spreads, f)
        alive = np.array([variance > _DEAD for _, variance in sites])
        least = np.minimum(trimming.cautious(1.0, np.where(alive, spreads, np.nan), f), 1)
        doubtful = alive.any(axis=0) & ~alive.all(axis=0) & (alive.sum(axis=0) < honest_majority_quorum(f))
        pooled = np.where(doubtful & (least > pooled), least.astype(np.float32), pooled)
    return np.concatenate([centre, pooled])


def abstention(length: int) -> bytes:
    """The value of a member that does not know it."""
    return b"\xff" * length


def common_value(values: Sequence[bytes], f: int) -> bytes:
    """The value of more than f, and of all but f that do not abstain. Zeros if there is none.

    It is that of the honest members if more than f of them know it, and these agree.
    """
    length = len(values[0])
    votes = [value for value in values if value != abstention(length)]
    value, count = max(Counter(votes).items(), key=lambda item: item[1], default=(b"", 0))
    return value if count >= max(one_honest_quorum(f), all_but_faulty(len(votes), f)) else bytes(length)
