"""Robust estimates from the members' reports, with the same bits on every machine. They need only NumPy.

The project has two trimmed means. This one adds in float64, for the rounds before and after training. Models and
updates in training go through the compiled `kernels.llvm.mean_of_ranks`, which is much faster and rounds otherwise.
Networks have signed results of both, so neither can replace the other.
"""

import math

import numpy as np

from p2pnode.aggregation.reproducible import Array, total


def trimmed_mean(values: Array, f: int, *, exact: bool = False) -> Array:
    """Of each column of finite (q, k) values, without the f smallest and the f largest; the median of 2f or fewer.

    Args:
        exact: round each sum only once, and stay within the kept values. It takes a microsecond a number.
    """
    cut = min(f, (len(values) - 1) // 2)
    kept = np.sort(values + 0.0, axis=0)[cut : len(values) - cut]  # sorting may order −0 and 0 either way
    if exact:
        return np.array([min(max(math.fsum(one) / len(one), one[0]), one[-1]) for one in kept.T.tolist()])
    return total(kept) / len(kept)


def cautious(neutral: float, values: Array, f: int) -> Array:
    """Of each column of (q, k) values, the number nearest to `neutral` that its reports allow. NaN is no report.

    It is for 2f reports or fewer, of which the false ones may be a majority. If any is honest, the result lies between
    `neutral` and the honest ones, or among these. Without a report it is `neutral`.
    """
    ordered, count = np.sort(values + 0.0, axis=0), (~np.isnan(values)).sum(axis=0)
    cut, columns = np.maximum(count - f - 1, 0), np.arange(values.shape[1])
    low, high = ordered[cut, columns], ordered[count - 1 - cut, columns]
    return np.where(low > neutral, low, np.where(high < neutral, high, neutral))
