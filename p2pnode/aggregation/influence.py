"""Estimates the weight of each vector in an aggregate, from a sample of coordinates. No model depends on it."""

import numpy as np
from numpy.typing import NDArray


def weights(sample: NDArray[np.float64], aggregate: NDArray[np.float64]) -> NDArray[np.float64]:
    """How far the aggregate follows each vector where it differs from the others, for any rule; (q,).

    With c the coordinate-wise median of the other vectors, it is q·⟨aggregate − c, x − c⟩ / ‖x − c‖². That is about 1
    in a plain mean, and near 0 for a vector whose deviation the rule cuts off. Unlike a count of excluded coordinates,
    it notices when few coordinates hold what only one member knows. NaN for a vector that does not differ.
    """
    q = len(sample)
    if q == 1:
        return np.ones(1)
    ordered = np.sort(sample, axis=0)
    low, high = (np.where(sample > ordered[i], ordered[i], ordered[i + 1]) for i in ((q - 2) // 2, (q - 1) // 2))
    centre = (low + high) / 2
    own = sample - centre
    with np.errstate(all="ignore"):
        return np.asarray(q * ((aggregate - centre) * own).sum(axis=1) / (own * own).sum(axis=1))
