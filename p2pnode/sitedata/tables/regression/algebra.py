"""Solves positive definite systems with the same bits on every machine.

BLAS and LAPACK add in an order that depends on the processor and the library. Members sign what they compute from these
results, so this module uses only elementwise operations, in a fixed order. Their rounding is fixed by IEEE 754.
"""

import math

import numpy as np

from p2pnode.aggregation.reproducible import total
from p2pnode.sitedata.statistics import Numbers

_BELOW_ZERO = 1e4
"""A negative pivot counts as 0 up to this multiple of a negligible one, since earlier pivots magnify errors."""


def cholesky(matrix: Numbers, negligible: Numbers | None = None) -> Numbers | None:
    """Returns the lower triangular L with LLᵀ = `matrix`, or None if the symmetric matrix is not positive definite.

    Args:
        negligible: for each column, the size up to which its pivot counts as 0. Such a column follows from the earlier
            ones. It gets ∞ on the diagonal of L, so `solve` gives it 0, and solves for the others without it.
    """
    rest, factor = matrix.copy(), np.zeros_like(matrix)
    with np.errstate(all="ignore"):  # An overflow ends in a pivot that is refused.
        for at in range(len(matrix)):
            if negligible is not None and -_BELOW_ZERO * negligible[at] <= rest[at, at] <= negligible[at]:
                factor[at, at] = math.inf
                continue
            if not 0 < rest[at, at] < math.inf:
                return None
            factor[at:, at] = column = rest[at, at:] / math.sqrt(rest[at, at])
            rest[at + 1 :, at + 1 :] -= np.multiply.outer(column[1:], column[1:])
    return factor


def whiten(factor: Numbers, values: Numbers) -> Numbers:
    """Returns L⁻¹·values for a lower triangular L. The values are a vector, or a matrix of column vectors."""
    solved = np.array(values, np.float64, order="C")
    for at in range(len(factor)):
        solved[at] /= factor[at, at]
        solved[at + 1 :] -= np.multiply.outer(factor[at + 1 :, at], solved[at])
    return solved


def solve(factor: Numbers, values: Numbers) -> Numbers:
    """Returns (LLᵀ)⁻¹·values, for the factor L from `cholesky`."""
    # With its rows and columns in reverse order, Lᵀ is lower triangular too.
    return whiten(factor.T[::-1, ::-1], whiten(factor, values)[::-1])[::-1]


def times(matrix: Numbers, values: Numbers) -> Numbers:
    """Returns the product of a matrix with a vector, or with another matrix."""
    product = np.zeros((len(matrix), *values.shape[1:]))
    for column, row in zip(matrix.T, values, strict=True):
        product += np.multiply.outer(column, row)
    return product


def dot(one: Numbers, other: Numbers) -> float:
    return float(total(one * other))


def triangle_size(size: int) -> int:
    """Returns the number of entries that `triangle` gives for a matrix of this many rows."""
    return size * (size + 1) // 2


def triangle(matrix: Numbers) -> Numbers:
    """Returns the lower triangle of a symmetric matrix, row by row. This is the form in which sites send matrices."""
    return matrix[np.tril_indices(len(matrix))]


def symmetric(entries: Numbers) -> Numbers:
    """Returns the symmetric matrix whose `triangle` has these entries."""
    size = math.isqrt(2 * len(entries))
    matrix, lower = np.empty((size, size)), np.tril_indices(size)
    matrix[lower] = matrix.T[lower] = entries
    return matrix
