"""The rules of the closing round. They take more than 2f inputs, of which f may hold any bits."""

from collections import Counter
from collections.abc import Sequence
from functools import reduce
from typing import Any

import numpy as np
from numpy.typing import NDArray

from p2pnode.updates.kernels import chunks, ieee_arithmetic
from p2pnode.vectors import Vector

_LARGEST = float(np.finfo(np.float32).max)


def trimmed_mean(rows: Sequence[NDArray[Any]], f: int) -> Vector:
    """The mean of each coordinate without its f largest and f smallest values: finite, and equal on all machines."""
    assert len(rows) > 2 * f
    mean = np.empty(len(rows[0]), np.float32)
    with ieee_arithmetic(), np.errstate(all="ignore"):
        for chunk in chunks(len(mean)):
            values = np.nan_to_num(np.array([row[chunk] for row in rows], np.float64)).clip(-_LARGEST, _LARGEST)
            kept = np.sort(values + 0.0, axis=0)[f : len(rows) - f]  # sorting may order −0 and 0 either way
            mean[chunk] = reduce(np.add, kept) / len(kept)
    return mean


def pooled_statistics(rows: Sequence[Vector], f: int) -> Vector:
    """Means and then variances of all sites' data together. A variance includes how far the sites' means are apart."""
    sites = [np.split(row, 2) for row in rows]
    centre = trimmed_mean([mean for mean, _ in sites], f)
    with ieee_arithmetic(), np.errstate(all="ignore"):
        spreads = [variance + np.square(mean.astype(np.float64) - centre) for mean, variance in sites]
    return np.concatenate([centre, trimmed_mean(spreads, f)])


def common_value(values: Sequence[bytes], f: int) -> bytes:
    """The value of all but f, which is that of the honest members if they agree. Zeros if there is none."""
    value, count = Counter(values).most_common(1)[0]
    return value if count >= len(values) - f else bytes(len(value))
