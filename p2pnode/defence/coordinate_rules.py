"""The rules `trimmed-mean` and `median` in `consensus`, which aggregate each coordinate by itself."""

from collections.abc import Callable
from functools import partial

import numpy as np

from p2pnode.aggregation import influence
from p2pnode.aggregation.huber import huber_weights
from p2pnode.aggregation.reproducible import Array, total
from p2pnode.arrays.vectors import Vector
from p2pnode.defence.pre_aggregation import MixedUpdates
from p2pnode.defence.updates import Aggregate, Updates
from p2pnode.updates import kernels
from p2pnode.updates.payload import Reader

SAMPLED_MAX = 2048
"""The most coordinates that are sampled to estimate each update's weight in a trimmed mean or a median.

The estimate is only reported. The model never depends on it.
"""


class TrimmedMean(Aggregate):
    """Drops the `trimmed` lowest and highest values of each coordinate. All members must weigh alike.

    It is no weighted mean. So its `distances` are those from the Huber mean, and its `shares` are estimates, which are
    NaN until the whole aggregate has been read.
    """

    products = None

    def __init__(self, updates: Updates, trimmed: int) -> None:
        huber = updates.mean(huber_weights(updates.euclidean.products, updates.f, updates.prior))
        super().__init__(huber.updates, huber.weights)
        q, length = len(updates.members), updates.form.length
        self._trimmed, self._matrix = trimmed, updates.matrix if isinstance(updates, MixedUpdates) else np.eye(q)
        self._sampled = np.sort(np.random.default_rng(0).choice(length, min(SAMPLED_MAX, length), replace=False))
        self._sample, self._outcome = np.empty((q, len(self._sampled))), np.full(len(self._sampled), np.nan)

    @property
    def shares(self) -> Array:
        # If nothing is trimmed, the aggregate is the plain mean of the rule's inputs.
        if not self._trimmed:
            return total(self._matrix)
        if np.isnan(self._outcome).any():
            return np.full(len(self._matrix), np.nan)
        return np.maximum(influence.weights(self._sample, self._outcome), 0)

    def reader(self) -> Callable[[slice, Vector], None]:
        form, payloads = self.updates.form, self.updates.payloads
        memory = np.empty((2, len(payloads) * min(kernels.CHUNK, kernels.padded(form.length))), np.float32)
        return partial(self._read, Reader(form, payloads), memory)

    def _read(self, reader: Reader, memory: Vector, span: slice, means: Vector) -> None:
        """Writes a span of the aggregate into `means`, and records the sampled coordinates for `shares`."""
        q = len(self._matrix)
        for part in kernels.chunks(span.stop - span.start):
            chunk, out = slice(span.start + part.start, span.start + part.stop), means[part.start :][: kernels.CHUNK]
            rows, points = (one[: q * len(out)].reshape(q, -1) for one in memory)
            reader.decode(chunk, rows)
            for weights, point in zip(self._matrix, points, strict=True):
                kernels.weighted_sum(rows, weights, point)
            kernels.trimmed_mean(points, self._trimmed, out)
            here = slice(*self._sampled.searchsorted([chunk.start, chunk.stop]))
            columns = self._sampled[here] - chunk.start
            self._sample[:, here], self._outcome[here] = rows[:, columns], out[columns]
