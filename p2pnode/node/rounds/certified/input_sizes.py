"""Names a member whose BatchNorm statistics show inputs of another size than the others'.

BatchNorm hides other units from the updates, but the pooled statistics may then ruin the final model. All members get
these statistics in the closing round anyway, also under masks.
"""

from collections.abc import Iterator, Mapping

import numpy as np

from p2pnode.arrays.vectors import Vector

_FACTOR = 10
_MEMBERS_MIN = 3


def unlike_inputs(statistics: Mapping[str, Vector], channels: int) -> Iterator[str]:
    """Yields a warning for each such member.

    Args:
        statistics: Each member's running means, followed by its variances. They may hold any bits.
        channels: Those of the first layer. Later layers get normalized inputs.
    """
    sizes = {}
    with np.errstate(all="ignore"):
        for name, row in statistics.items():
            means, variances = row.reshape(2, -1)[:, :channels].astype(np.float64)
            # A member that has not trained still has the initial means of zero.
            if means.any() and 0 < (size := float(np.sqrt(variances.mean()))) < np.inf:
                sizes[name] = size
    if len(sizes) < _MEMBERS_MIN:
        return
    usual = np.exp(np.median(np.log([*sizes.values()])))
    for name, size in sizes.items():
        if not 1 / _FACTOR < size / usual < _FACTOR:
            yield (
                f"the inputs of the first BatchNorm layer vary by {size:.3g} at {name}, and by {usual:.3g} at the "
                f"median site. Remedy: check that {name} has the others' units, preprocessing and learning rate"
            )
