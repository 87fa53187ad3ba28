"""Defines the types that the compiled kernels share with their callers."""

import numpy as np
from numpy.typing import NDArray

Weights = NDArray[np.float64]
"""(m, q), finite: the weights of m sums Σⱼ wᵢⱼ·vⱼ that replace the q rows."""


class NonFiniteInput(Exception):
    """A kernel found NaN or infinity in its input or in an intermediate result."""
