"""Shortens updates to count sketches, which keep their inner products up to a small error.

A vector is cut into rows of `BUCKETS` numbers. Each number gets a random sign, each row is rotated by a random offset,
and the rows are added up. The error of a product is about 1/√BUCKETS of the two lengths, whatever the vectors are. An
attacker that knew the signs and the offsets could pull where the sketch is blind, so both follow from a node's secret.
"""

import numpy as np
from blake3 import blake3

from p2pnode.aggregation.reproducible import Array
from p2pnode.arrays.vectors import Vector
from p2pnode.defence.updates import Updates
from p2pnode.updates.kernels import CHUNK, chunks, padded
from p2pnode.updates.payload import Reader

BUCKETS = 8192
"""The numbers of a sketch. A model with no more parameters is one row, so its products are exact."""

_SIGNS = 1 - 2 * np.unpackbits(np.arange(256, dtype=np.uint8)[:, None], axis=1).astype(np.float32)
"""The eight signs for which each random byte stands."""


class Sketch:
    """A linear map from a model's `length` parameters to `width` numbers. Without a secret, it keeps whole vectors."""

    def __init__(self, length: int, secret: bytes | None) -> None:
        self._length = length
        self.width = padded(length) if secret is None else min(padded(length), BUCKETS)
        self._signs = None if secret is None else blake3(secret, derive_key_context="p2pnode sketch signs")
        self._offsets = [0]
        if secret is not None and (further := -(-length // BUCKETS) - 1) > 0:
            random = blake3(secret, derive_key_context="p2pnode sketch offsets").digest(2 * further)
            self._offsets += (np.frombuffer(random, "<u2") % BUCKETS).tolist()

    def of(self, updates: Updates) -> Array:
        """Takes one pass over the updates, and returns their sketches as rows.

        Adam's update is a force divided by the gradient size. So if the round has such sizes, a product of two sketches
        counts each weight by 1 plus its size. The 1 covers the weights that have hardly any gradient.
        """
        q, reader, width = len(updates.payloads), Reader(updates.form, updates.payloads), self.width
        sums = np.zeros((q, 2 * width), np.float32)
        memory, scales = np.empty(q * CHUNK, np.float32), np.empty(CHUNK, np.float32)
        for chunk in chunks(self._length):
            factors = self._signs_in(chunk)
            if updates.sizes is not None:
                updates.sizes.read(chunk, sizes := scales[: len(factors)])
                factors *= np.sqrt(np.add(sizes, 1, out=sizes), out=sizes)
            reader.decode(chunk, rows := memory[: q * len(factors)].reshape(q, -1))
            rows *= factors
            for part in chunks(len(factors), BUCKETS):
                row, column = divmod(chunk.start + part.start, width)
                start = column + self._offsets[row]
                sums[:, start : start + part.stop - part.start] += rows[:, part]
        sketches: Array = np.add(sums[:, :width], sums[:, width:], dtype=np.float64)
        return sketches

    def _signs_in(self, chunk: slice) -> Vector:
        count = padded(chunk.stop) - chunk.start
        if self._signs is None:
            return np.ones(count, np.float32)
        random = np.frombuffer(self._signs.digest(count // 8, seek=chunk.start // 8), np.uint8)
        return _SIGNS.take(random, axis=0).reshape(-1)
