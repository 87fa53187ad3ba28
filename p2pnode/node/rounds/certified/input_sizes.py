"""Names a member whose BatchNorm statistics show inputs of another size than the others'.

BatchNorm hides other units from the updates, but the pooled statistics may then ruin the final model. All members get
these statistics in the closing round anyway, also under masks.
"""

from collections.abc import Iterator, Mapping
from statistics import median_high, median_low

import numpy as np

from p2pnode.arrays.vectors import Vector

_FACTOR = 10


def unlike_inputs(statistics: Mapping[str, Vector], layer: str, channels: int) -> Iterator[str]:
    """Yields a warning for each such member, if these are a minority.

    Args:
        statistics: Each member's running means, followed by its variances. They may hold any bits.
        layer, channels: The name and the width of the first layer in them. Later layers get normalized inputs.
    """
    sizes = {}
    with np.errstate(all="ignore"):
        for name, row in statistics.items():
            means, variances = row.reshape(2, -1)[:, :channels].astype(np.float64)
            # A member that has not trained still has the initial means of zero.
            if means.any() and 0 < (size := float(np.sqrt(variances.mean()))) < np.inf:
                sizes[name] = size
    usual = median_low(sizes.values() or [1.0])
    # A running variance begins at 1. After fewer steps than the others', it may not have fallen as far.
    largest = max(median_high(sizes.values() or [1.0]) * _FACTOR, 1)
    unlike = {name: size for name, size in sizes.items() if not usual / _FACTOR < size <= largest}
    if 2 * len(unlike) < len(sizes):
        for name, size in unlike.items():
            yield (
                f"the inputs of the layer {layer!r} vary by {size:.3g} at {name}, and by {usual:.3g} at the median "
                f"site. Remedy: check that {name} has the others' units, preprocessing and learning rate"
            )
