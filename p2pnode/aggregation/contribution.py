"""How much of each vector a rule left out, at a sample of coordinates. For monitoring only."""

from collections.abc import Callable, Collection
from typing import Literal

import numpy as np
from numpy.typing import NDArray

from p2pnode.aggregation.registry import find

Sample = NDArray[np.float64]
"""(q, k): the same k coordinates of each of q vectors."""

Excluded = NDArray[np.bool_]
"""(q, k): whether the rule left out this number."""


def left_out(name: str) -> Literal["coordinates", "vectors", "unknown"]:
    """What this rule leaves out. Plug-ins and the user's own rules do not tell."""
    rule = find(name)
    if rule.is_foreign:
        return "unknown"
    return "coordinates" if not rule.before and rule.kernel in _EXCLUDED else "vectors"


def excluded_fraction(name: str, sample: Sample, f: int, kept: Collection[int]) -> NDArray[np.float64]:
    """The share of each vector, in [0, 1], that the rule left out.

    For rules that act on each coordinate: the share of sampled coordinates whose number the rule did not average.
    Honest vectors have such numbers too, 2f/q on average under the trimmed mean, so compare vectors with each other.
    For a rule that rotates, the sample must hold coordinates in its basis.

    For all other rules, and after pre-aggregations: 0 if `aggregate_with_info` reports the vector as kept, else 1. NaN
    if unknown.
    """
    what = left_out(name)
    if what != "coordinates":
        return np.array([float(row not in kept) if what == "vectors" else np.nan for row in range(len(sample))])
    return np.asarray(_EXCLUDED[find(name).kernel](sample, f).mean(axis=1))


def is_plain_mean(name: str, f: int) -> bool:
    """Whether every vector has the weight 1. The estimate of `influence` misses that if one vector lies far off."""
    kernel = find(name).kernel
    return left_out(name) == "coordinates" and (
        kernel == "coordinate:mean" or (not f and kernel != "coordinate:median")
    )


def _outside_ranks(sample: Sample, first: int, stop: int) -> Excluded:
    """Whether a number is none of the sorted ones first, …, stop − 1."""
    ordered = np.sort(sample, axis=0)
    outside: Excluded = (sample < ordered[first]) | (sample > ordered[stop - 1])
    return outside


def _far_from(sample: Sample, centre: Sample, f: int) -> Excluded:
    """Whether a number is none of the q − f nearest to the centre."""
    distance = np.abs(sample - centre)
    far: Excluded = distance > np.sort(distance, axis=0)[len(sample) - f - 1]
    return far


_EXCLUDED: dict[str, Callable[[Sample, int], Excluded]] = {
    "coordinate:mean": lambda sample, _: np.zeros(sample.shape, bool),
    "coordinate:trimmed_mean": lambda sample, f: _outside_ranks(sample, f, len(sample) - f),
    "rotated:trimmed_mean": lambda sample, f: _outside_ranks(sample, f, len(sample) - f),
    "coordinate:median": lambda sample, _: _outside_ranks(sample, (len(sample) - 1) // 2, len(sample) // 2 + 1),
    "coordinate:mean_around_median": lambda sample, f: _far_from(sample, np.median(sample, axis=0), f),
    "coordinate:mean_around_trimmed_mean": lambda sample, f: _far_from(
        sample, np.sort(sample, axis=0)[f : len(sample) - f].mean(axis=0), f
    ),
}
