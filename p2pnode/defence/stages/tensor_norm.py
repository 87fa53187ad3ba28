"""Defines the norm in which a masked update is bounded, by one public factor for each tensor.

Adam spreads an update's length over all weights. In the Euclidean norm, an attacker could spend all of that length on
the small tensors to which the loss is most sensitive. So each member multiplies its update by the factors before it
proves the length, and all divide the opened sum by them. The proof does not change.
"""

import math
from collections.abc import Iterator, Sequence

import numpy as np
from numpy.typing import NDArray

from p2pnode.aggregation.gradient_sizes import CODE_OF_ONE, SIZES, Codes, median_codes
from p2pnode.arrays.vectors import Vector
from p2pnode.protocols.committee import accident_proof_quorum, honest_majority_quorum
from p2pnode.updates.kernels import ieee_arithmetic

PLAIN_SHARE = 0.5
"""The square of a tensor's factor is this share, plus the rest times the square of its gradient size.

So no tensor is free. Whatever the sizes are, an update is at most 1/√share times as long as the bound.
"""


class TensorNorm:
    """Holds the median gradient size of each tensor, and applies the factors that follow from these sizes.

    Args:
        tensors: the place of each tensor in the flat vector. Without any, the norm is the Euclidean one.

    Attributes:
        codes: the size of each tensor. They are part of the common state, and begin at 1.
    """

    def __init__(self, tensors: Sequence[slice] = ()) -> None:
        self.tensors = tensors
        self.codes = np.full(len(tensors), CODE_OF_ONE, np.uint8)

    def agree(self, statements: Sequence[Codes], f: int) -> None:
        """Takes the median of these statements. If half of them may be false, the sizes stay as they are.

        Of 2f+2 statements it takes the lower median. With the upper one, f liars and one accident could raise some
        sizes, and so the bound for all other tensors.
        """
        if len(statements) == accident_proof_quorum(f):
            statements = [*statements, np.ones_like(self.codes)]  # 1 is the code of the lowest size.
        if len(statements) >= honest_majority_quorum(f):
            self.codes[:] = median_codes(statements)

    def multiply(self, update: Vector) -> Vector:
        """Multiplies an update by the factors in place, and returns it. The bound applies to its length then."""
        for tensor, factor in self._factors():
            update[tensor] *= factor
        return update

    def multiplied_at(self, vector: Vector, places: NDArray[np.intp]) -> Vector:
        """Returns the numbers that `multiply` would leave at these places, without changing the vector."""
        values = vector[places]
        for tensor, factor in self._factors():
            values[(tensor.start <= places) & (places < tensor.stop)] *= factor
        return values

    def divide(self, mean: Vector) -> Vector:
        """Undoes `multiply` in place, with the same bits on every machine, and returns the vector."""
        with ieee_arithmetic():
            for tensor, factor in self._factors():
                mean[tensor] /= factor
        return mean

    def _factors(self) -> Iterator[tuple[slice, np.float32]]:
        """Yields each tensor whose factor is not 1, with that factor."""
        for tensor, size in zip(self.tensors, SIZES.take(self.codes).tolist(), strict=True):
            if size != 1:
                yield tensor, np.float32(math.sqrt(PLAIN_SHARE + (1 - PLAIN_SHARE) * size * size))
