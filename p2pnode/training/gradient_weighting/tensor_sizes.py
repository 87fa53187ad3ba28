"""Reduces a site's gradient sizes to one for each tensor, which is all that it states of them under masks."""

import math
from collections.abc import Sequence
from itertools import compress

import numpy as np
from torch import Tensor

from p2pnode.aggregation.gradient_sizes import SIZES, UNSTATED, Codes
from p2pnode.arrays.vectors import Vector
from p2pnode.training.gradient_weighting.sizes import SizeFormat, coded
from p2pnode.training.gradient_weighting.weighting import Reading


class TensorSizes:
    """The `SizeReader` of a site under masks. It weighs nothing; its statements choose the `TensorNorm`.

    Attributes:
        tensors: the place of each exchanged tensor in the flat vector.
    """

    def __init__(self, exchanged: Sequence[Tensor]) -> None:
        self._format = SizeFormat([each.shape for each in exchanged])
        self.tensors = [part.weights for part in self._format.parts]
        self._reading: Reading | None = None

    def factors(self, step: int, reading: Reading | None) -> None:
        self._reading = reading

    def statement(self, update: Vector) -> Codes:
        """Returns one code for each tensor, from the reading that was taken with this update.

        A tensor's size is the root mean square of its rows' sizes. All are scaled alike, so that the update keeps its
        length when it is multiplied by them. The bound then stays near the honest updates' Euclidean length, which the
        outer step needs, and which limits an attacker in the tensors with small sizes.
        """
        reading, self._reading = self._reading, None
        codes = np.full(len(self.tensors), UNSTATED, np.uint8)
        if reading is None:
            return codes
        known = dict(compress(enumerate(self._format.parts), self._format.in_all_rows(reading.sizes != UNSTATED)))
        rows = [SIZES.take(reading.sizes[part.rows]) for part in known.values()]
        squared_sizes = np.array([_squared_length(one) / len(one) for one in rows])
        squared_lengths = np.array([_squared_length(update[part.weights]) for part in known.values()])
        if 0 < (sized := squared_sizes @ squared_lengths) < math.inf:
            codes[list(known)] = coded(np.sqrt(squared_sizes * (squared_lengths.sum() / sized)))
        return codes


def _squared_length(vector: Vector) -> float:
    return float(np.einsum("i,i", vector, vector, dtype=np.float64))
