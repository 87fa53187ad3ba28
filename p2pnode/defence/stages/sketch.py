"""Shortens updates to count sketches, which keep their inner products up to a small error.

A vector is cut into rows of `BUCKETS` numbers. Each number gets a random sign, each row is rotated by a random offset,
and the rows are added up. The error of a product is about 1/√BUCKETS of the two lengths, whatever the vectors are. An
attacker that knew the signs and the offsets could pull where the sketch is blind, so both follow from a node's secret.
"""

import numpy as np
from blake3 import blake3

from p2pnode.arrays.vectors import Vector
from p2pnode.defence.updates import Updates
from p2pnode.updates.codecs.codec import Bytes
from p2pnode.updates.decoding import FOLD
from p2pnode.updates.kernels import SPAN, padded, spans
from p2pnode.updates.payload import Reader

BUCKETS = FOLD
"""The numbers of a sketch. A model with no more parameters is one row, so its products are exact."""


class Sketch:
    """A linear map from a model's `length` parameters to `width` numbers. Without a secret, it keeps whole vectors."""

    def __init__(self, length: int, secret: bytes | None) -> None:
        self._length, self._secret = length, secret
        self.width = padded(length) if secret is None else width_of(length)
        self._places = np.arange(0, max(1, length), BUCKETS)
        if secret is not None:
            random = blake3(secret, derive_key_context="p2pnode sketch offsets").digest(2 * len(self._places) - 2)
            self._places[1:] = np.frombuffer(random, "<u2") % BUCKETS

    def of(self, updates: Updates) -> Vector:
        """Takes one pass over the updates, and returns their sketches as rows.

        Adam's update is a force divided by the gradient size. So if the round has such sizes, a product of two sketches
        counts each weight by 1 plus its size. The 1 covers the weights that have hardly any gradient.
        """
        reader, width = Reader(updates.form, updates.payloads), self.width
        sums = np.zeros((len(updates.payloads), 2 * width), np.float32)
        sizes = np.zeros(min(SPAN, padded(self._length)), np.float32)
        for span in spans(self._length):
            part = sizes[: padded(span.stop) - span.start]
            if updates.sizes is not None:
                updates.sizes.read(span, part)
            places = self._places[span.start // BUCKETS : -(-span.stop // BUCKETS)]
            reader.fold(span, self._signs_in(span), part, places, sums)
        sketches: Vector = (sums[:, :width] + sums[:, width:]) * updates.shortening.astype(np.float32)[:, None]
        return sketches

    def _signs_in(self, span: slice) -> Bytes:
        """Returns one bit for each weight of whole blocks, which is 1 for a negative sign."""
        count = (padded(span.stop) - span.start) // 8
        if self._secret is None:
            return np.zeros(count, np.uint8)
        signs = blake3(self._secret, derive_key_context="p2pnode sketch signs")
        return np.frombuffer(signs.digest(count, seek=span.start // 8), np.uint8)


def width_of(length: int) -> int:
    """Returns the numbers in a secret sketch of so many parameters."""
    return min(padded(length), BUCKETS)
