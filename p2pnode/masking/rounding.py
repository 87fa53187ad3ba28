"""Turns an update into the integers x: its clipped and rounded entries, its vote or its noise, and the slack."""

import math
import os

import numpy as np
from numpy.typing import NDArray

from p2pnode.arrays.vectors import Vector
from p2pnode.masking import votes
from p2pnode.masking.kernels import CHUNK, round_at_random
from p2pnode.masking.scheme import KEY_BYTES, USUAL_ENTRY, NoisyScheme, Scheme, chunks
from p2pnode.masking.seeds import Random, Stream
from p2pnode.updates.kernels import BLOCK, SquaredLength


def rounded(scheme: Scheme, vector: Vector, bound: float, random: Random = os.urandom) -> NDArray[np.int32]:
    """x, for an update (d,) that its origin has weighted already, and the bound β of the common state.

    Raises:
        ValueError: if the update has NaN or infinity.
    """
    assert vector.shape == (scheme.length,)
    whole = scheme.length - scheme.length % BLOCK
    body, tail = np.ascontiguousarray(vector[:whole], np.float32), np.zeros(BLOCK, np.float32)
    tail[: scheme.length - whole] = vector[whole:]
    length = math.sqrt(sum(SquaredLength().add(each).total() for each in (body, tail) if len(each)))
    if not math.isfinite(length):
        raise ValueError("an update with NaN or infinity cannot be masked")

    reach = scheme.radius - scheme.radius // USUAL_ENTRY  # rounding adds less than √d
    factor = reach / max(length, bound) if length else 0.0
    x = np.zeros(scheme.entries, np.int32)
    x[votes.step_of(length)] = 1
    stream, dither = Stream(random(KEY_BYTES)), np.empty(2 * CHUNK, np.uint8)
    rest, position = scheme.radius**2, scheme.update.start
    for values in (*(body[chunk] for chunk in chunks(slice(0, whole), CHUNK)), tail):
        stream.fill(dither[: 2 * len(values)])
        rest -= round_at_random(values, factor, dither, x[position : position + len(values)])
        position += len(values)
    _fill(x[scheme.update.stop :], rest)
    return x


def with_noise(scheme: NoisyScheme, gradient: Vector, noise: NDArray[np.int32]) -> NDArray[np.int32]:
    """x, for a finite sum (d,) of gradients of length 1 at most, and a share (d,) of noise within its bound."""
    exact = gradient.astype(np.float64)
    excess = math.sqrt(np.square(exact).sum()) / scheme.terms.reach
    x = np.zeros(scheme.entries, np.int32)
    x[scheme.update] = exact * (scheme.shares.sample / max(1.0, excess))  # rounds towards zero
    x[scheme.noise] = noise
    for entries, squared_length in scheme.parts:
        values = x[entries].astype(np.int64)
        _fill(x[entries][scheme.length :], squared_length - int(values @ values))
    return x


def _fill(slack: NDArray[np.int32], squared_length: int) -> None:
    """Write integers of this squared length into zeros."""
    position = 0
    while squared_length:
        slack[position] = root = math.isqrt(squared_length)
        squared_length -= root * root
        position += 1
