"""Estimates the weight of each vector in an aggregate, from a sample of coordinates.

The estimates are only reported. No model depends on them.
"""

import numpy as np
from numpy.typing import NDArray


def weights(sample: NDArray[np.float64], aggregate: NDArray[np.float64]) -> NDArray[np.float64]:
    """Estimates how strongly each of q vectors influenced their aggregate, for any aggregation rule.

    For a vector x, let c be the coordinate-wise median of the other vectors. The estimate is q·⟨aggregate − c, x − c⟩ /
    ‖x − c‖², which measures how far the aggregate follows x where x differs from the others. Unlike a count of excluded
    coordinates, it notices when a few coordinates hold what only one member knows.

    Args:
        sample: the q vectors at k sampled coordinates, of shape (q, k).
        aggregate: their aggregate at the same coordinates, of shape (k,).

    Returns:
        One estimate for each vector. It is about 1 in a plain mean, near 0 for a vector whose deviation the rule cuts
        off, and NaN for a vector that equals the others' median.
    """
    q = len(sample)
    if q == 1:
        return np.ones(1)
    centre = median_of_others(sample)
    own = sample - centre
    with np.errstate(all="ignore"):
        return np.asarray(q * ((aggregate - centre) * own).sum(axis=1) / (own * own).sum(axis=1))


def median_of_others(sample: NDArray[np.float64]) -> NDArray[np.float64]:
    """Returns for each of q ≥ 2 vectors the coordinate-wise median of the other ones, of shape (q, k)."""
    q = len(sample)
    ordered = np.sort(sample, axis=0)
    low, high = (np.where(sample > ordered[i], ordered[i], ordered[i + 1]) for i in ((q - 2) // 2, (q - 1) // 2))
    return np.asarray((low + high) / 2)
