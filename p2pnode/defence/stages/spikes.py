"""Cuts the few coordinates of an opened mean that are far larger than all others, with the same bits on every machine.

The bound limits only the length of a masked update. An attacker can spend all of it on a weight that has no gradient,
so that no honest site pulls back, and the pushes of all rounds add up. Masks hide who did that, but the mean shows it.
"""

import math
from collections.abc import Callable

import numpy as np
from numpy.typing import NDArray

from p2pnode.arrays.vectors import Vector
from p2pnode.updates.kernels import chunks, ieee_arithmetic

RANK, ROOM = 256, 2
"""A spike is the part of a coordinate beyond `ROOM` times the `RANK`-th largest magnitude."""

LEFT_MIN = 1 / 4
"""A coordinate always keeps this share of what f updates can add, so that one site can still teach a sparse model."""

LENGTH_MIN = 16 * RANK
"""A model with fewer parameters has no spikes. There, the coordinate of that rank may be an ordinary one."""


def cut_spikes(mean: Vector, most: float, weights_at: Callable[[NDArray[np.intp]], Vector]) -> None:
    """Shortens the spikes in place, all by the same factor.

    Args:
        most: the length that the Byzantine updates may have added to the mean. The change is no longer than that, so
            honest sites that all train only a few weights still move them.
        weights_at: returns the model's weights at some places, in the units of the mean. A weight's way to zero is no
            spike: scripts prune and clamp, and such pushes end at zero, apart from the outer momentum.
    """
    if len(mean) < LENGTH_MIN or not most:
        return
    with ieee_arithmetic():
        places = _largest(mean)
        values = mean[places].astype(np.float64)
        limit = max(ROOM * np.abs(values).min(), LEFT_MIN * most)
        to_zero = -weights_at(places).astype(np.float64)
        spikes = values - np.clip(values, np.minimum(to_zero, -limit), np.maximum(to_zero, limit))
        # The order of the places may differ between machines, but `fsum` is exact.
        length = math.sqrt(math.fsum(spikes * spikes))
        mean[places] = values - spikes * (most / max(most, length))


def _largest(vector: Vector) -> NDArray[np.intp]:
    """Returns the places of the `RANK` largest magnitudes. It needs memory only for a chunk of the vector."""
    places: NDArray[np.intp] = np.arange(0)
    least = -1.0
    for part in chunks(len(vector)):
        places = np.append(places, part.start + np.flatnonzero(np.abs(vector[part]) > least))
        places = places[np.argpartition(np.abs(vector[places]), -RANK)[-RANK:]]
        least = abs(vector[places[0]])
    return places
