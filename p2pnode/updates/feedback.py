"""Carries the rounding error of a member's update into its next one. This is error feedback (arXiv 1901.09847)."""

import math

import numpy as np

from p2pnode.arrays import scratch
from p2pnode.arrays.vectors import Vector
from p2pnode.updates.codecs.codec import Bytes
from p2pnode.updates.kernels import BLOCK, spans
from p2pnode.updates.payload import Claim, UpdateFormat

SHRUNK = 0.5
"""A tensor's training converges while its update is below this share of one of its last two."""

_SAMPLED = 256
"""About so many weights of a tensor show how long its update is."""


class ErrorFeedback:
    """Encodes one member's updates, and keeps what the codec has not sent yet.

    Coarse steps suit updates whose own noise is larger than their rounding. While a tensor converges, rounding would
    soon be its largest error, and after the last round nothing mends that. So these get the codec's finest steps.

    Args:
        rounds: the number of rounds in the run.
        residual: zeros, of shape (d,). The caller adds each change of the model to it, and then calls `take`.
    """

    def __init__(self, form: UpdateFormat, rounds: int, residual: Vector) -> None:
        self.residual, self._form, self._rounds = residual, form, rounds
        sizes = np.array([size for size in map(math.prod, form.shapes) if size] or [form.length])
        starts = sizes.cumsum() - sizes
        # An even stride could see only a few columns of a matrix.
        self._sampled = np.concatenate([*map(np.arange, starts, starts + sizes, sizes // _SAMPLED | 1)])
        self._first_sampled = self._sampled.searchsorted(starts)
        self._blocks = np.diff(-(-starts // BLOCK), append=-(-form.length // BLOCK))
        """The number of blocks that begin in each tensor."""
        self._carried: Vector | float = 0.0
        self._last_lengths = np.zeros((2, len(sizes)))

    def take(self, step: int, claim: Claim, out: Bytes | None = None) -> Bytes:
        """Returns the payload of round `step`, and leaves only its rounding error in the `residual`."""
        lengths = np.sqrt(np.add.reduceat(np.square(self._sample() - self._carried, dtype=float), self._first_sampled))
        is_fine = (lengths < SHRUNK * self._last_lengths.max(axis=0)) | (step + 1 == self._rounds)
        payload = self._form.take(self.residual, claim, out, is_fine.repeat(self._blocks))
        self._last_lengths, self._carried = np.stack([self._last_lengths[1], lengths]), self._sample()
        return payload

    def forget(self) -> None:
        """Drops the rounding error, because the model that it belongs to was replaced."""
        scratch.clear(self.residual)
        self._carried = 0.0

    def _sample(self) -> Vector:
        """Reads a span at a time, since the residual may lie in a file."""
        sample = np.empty(len(self._sampled), np.float32)
        for span in spans(len(self.residual)):
            within = slice(*self._sampled.searchsorted([span.start, span.stop]))
            sample[within] = self.residual[self._sampled[within]]
            scratch.touched(self.residual[span])
        return sample
