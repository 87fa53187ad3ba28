"""Turns an update into the integer vector x that secure aggregation masks.

x holds the update's clipped and rounded entries, and either a vote on its length or a share of noise. It also holds
*slack*: integers that fill each squared norm up to a fixed value, so that the proven norms tell nothing about the
update.
"""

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
    """Clips an update to the norm `bound`, rounds it stochastically to integers, and returns the vector x to be masked.

    x holds a one-hot vote on the update's original norm, the rounded entries, and slack that fills their squared norm
    up to exactly `scheme.radius`².

    Args:
        scheme: the parameters of secure aggregation.
        vector: the update, of shape (d,). If the network weights by samples, the caller has applied that weight.
        bound: the round's bound β on the norm, which all members hold alike. While it is 0, every update but zero is
            scaled to the full integer norm.
        random: the source of secret random bytes for the rounding.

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

    # Rounding adds less than √d to the norm, so this margin keeps the rounded update within the radius.
    reach = scheme.radius - scheme.radius // USUAL_ENTRY
    factor = reach / max(length, bound) if length else 0.0
    x = np.zeros(scheme.entries, np.int32)
    x[votes.step_of(length)] = 1
    # The rounding needs secret randomness. Draws that others could repeat would mark this site's entries in the sum.
    stream, dither = Stream(random(KEY_BYTES)), np.empty(2 * CHUNK, np.uint8)
    rest, position = scheme.radius**2, scheme.update.start
    for values in (*(body[chunk] for chunk in chunks(slice(0, whole), CHUNK)), tail):
        stream.fill(dither[: 2 * len(values)])
        rest -= round_at_random(values, factor, dither, x[position : position + len(values)])
        position += len(values)
    _fill(x[scheme.update.stop :], rest)
    return x


def with_noise(scheme: NoisyScheme, gradient: Vector, noise: NDArray[np.int32]) -> NDArray[np.int32]:
    """Returns the integer vector x to be masked in a round with shared noise: a rounded gradient and a share of noise.

    The gradient is clipped to the norm `scheme.terms.reach`. Each of the two parts is followed by slack that fills its
    squared norm up to the exact value that the sender proves.

    Args:
        scheme: the parameters of secure aggregation with shared noise.
        gradient: the finite sum of the samples' gradients, of shape (d,), scaled so that each has a norm of at most 1.
        noise: this member's share of the noise in integer units, of shape (d,). Its norm must be within its bound.
    """
    exact = gradient.astype(np.float64)
    excess = math.sqrt(np.square(exact).sum()) / scheme.terms.reach
    x = np.zeros(scheme.entries, np.int32)
    # The assignment rounds towards zero, so rounding cannot lengthen the gradient beyond its bound.
    x[scheme.update] = exact * (scheme.shares.sample / max(1.0, excess))
    x[scheme.noise] = noise
    for entries, squared_length in scheme.parts:
        values = x[entries].astype(np.int64)
        _fill(x[entries][scheme.length :], squared_length - int(values @ values))
    return x


def _fill(slack: NDArray[np.int32], squared_length: int) -> None:
    """Writes integers whose squares add up to exactly `squared_length` into the array `slack`, which must hold
    zeros.
    """
    position = 0
    while squared_length:
        slack[position] = root = math.isqrt(squared_length)
        squared_length -= root * root
        position += 1
