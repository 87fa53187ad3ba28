"""Carries the rounding error of a member's update into its next one. This is error feedback (arXiv 1901.09847)."""

import math
from collections import deque

import numpy as np

from p2pnode.arrays import scratch
from p2pnode.arrays.vectors import Vector
from p2pnode.updates.codecs.codec import Bytes
from p2pnode.updates.payload import Claim, UpdateFormat

SHRUNK = 0.5
"""A member's training converges while its update is below this share of one of its last two."""

_SAMPLED = 4096
"""About so many coordinates show how long an update is."""


class ErrorFeedback:
    """Encodes one member's updates, and keeps what the codec has not sent yet.

    Coarse steps suit updates whose own noise is larger than their rounding. While training converges, rounding would
    soon be the largest error left, and after the last round nothing mends it. So these updates get `finest` steps.

    Args:
        rounds: the number of rounds in the run.
        residual: zeros, of shape (d,). The caller adds each change of the model to it, and then calls `take`.
    """

    def __init__(self, form: UpdateFormat, rounds: int, residual: Vector) -> None:
        self.residual, self._form, self._rounds = residual, form, rounds
        self._stride = form.length // _SAMPLED | 1  # An even stride could see only a few columns of each matrix.
        self._carried: Vector | float = 0.0
        self._lengths = deque([0.0], maxlen=2)

    def take(self, step: int, claim: Claim, out: Bytes | None = None) -> Bytes:
        """Returns the payload of round `step`, and leaves only its rounding error in the `residual`."""
        length = math.sqrt(np.square(self._sample() - self._carried, dtype=float).sum())
        finest = step + 1 == self._rounds or length < SHRUNK * max(self._lengths)
        payload = self._form.take(self.residual, claim, out, finest=finest)
        self._lengths.append(length)
        self._carried = self._sample()
        return payload

    def forget(self) -> None:
        """Drops the rounding error, because the model that it belongs to was replaced."""
        scratch.clear(self.residual)
        self._carried = 0.0

    def _sample(self) -> Vector:
        return np.concatenate([piece[:: self._stride].copy() for piece in scratch.pieces(self.residual)])
