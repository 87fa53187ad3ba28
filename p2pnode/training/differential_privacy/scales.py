"""Finds a centre and a scale for each column of numbers from noisy histograms, without knowing its range.

Each column gets a histogram whose bins double in width, and then one of the range that this shows. A person adds at
most 1 to a histogram, and each count gets Gaussian noise. Gaussian sums compose exactly, also if each follows from the
earlier ones (arXiv 1905.02383). So the accountant counts all of them as one noisy sum.
"""

import math
from collections.abc import Sequence
from typing import NamedTuple

import blake3
import numpy as np
from numpy.lib.stride_tricks import sliding_window_view as windows
from numpy.typing import NDArray

from p2pnode.config.private_schedule import gaussian_mu
from p2pnode.training.differential_privacy.gaussian import normals

type Numbers = NDArray[np.float64]

SHARE = 0.3
"""The share of a budget's μ² that the scales take. The gradients then need a fifth more noise."""

_POWERS = 2.0 ** (np.arange(-40, 60) + 0.5)
_OCTAVES = np.concatenate([-_POWERS[::-1], _POWERS])
"""The edges of the first histogram. Its middle bin has the zeros."""

_BINS = 24
"""The number of bins in the second histogram."""

_CLEAR, _CLEAR_IF_ODD = 3.2, 4.8
"""Neighbouring bins count as filled if their sum exceeds so many deviations of its noise.

The second number is for the many negative, tiny and huge octaves, of which one would otherwise often pass by chance.
"""

_IS_USUAL = (_OCTAVES[1:] == _POWERS[0]) | ((_OCTAVES[1:] > 0.1) & (_OCTAVES[1:] < 1000))


class Scale(NamedTuple):
    """A typical value of a column, and the typical distance from it."""

    centre: float
    scale: float


def scales_noise(epsilon: float, delta: float, spent: float = 0.0) -> float:
    """Returns the noise multiplier with which the scales take their share of the budget that earlier runs leave."""
    return float(f"{1 / (gaussian_mu(epsilon, delta, spent) * math.sqrt(SHARE)):.3g}")


def noisy_scales(columns: Sequence[Numbers], weights: Numbers, noise: float, secret: bytes) -> list[Scale | None]:
    """Returns the scale of each column, or None where the noise hides all its values.

    Args:
        columns: the values of the same rows, with NaN for an empty cell.
        weights: for each row. Those of one person must add up to at most 1.
        noise: the noise multiplier of the one Gaussian sum that this call amounts to.
        secret: 32 bytes that no other member knows. The same arguments give the same result, which reveals nothing new.
    """
    deviation = noise * math.sqrt(2 * len(columns))
    streams = (blake3.blake3(b"scales %d " % at, key=secret) for at in range(len(columns)))
    return [
        _scale(cells[~np.isnan(cells)], weights[~np.isnan(cells)], deviation, stream)
        for cells, stream in zip(columns, streams, strict=True)
    ]


def _scale(values: Numbers, weights: Numbers, deviation: float, stream: blake3.blake3) -> Scale | None:
    def filled(edges: Numbers, clear: Numbers) -> Numbers:
        exact = np.histogram(values.clip(edges[0], edges[-1]), edges, weights=weights)[0]
        # The noise depends on the counts, because two histograms with the same noise would reveal their difference.
        stream.update(np.concatenate([exact, edges, [deviation]]).tobytes())
        # Rounding hides the last bits, as in `private_gradients`.
        return _filled(np.rint(exact + deviation * normals(stream, 0, len(exact))), clear * max(deviation, 1.0))

    counts = filled(_OCTAVES, np.where(_IS_USUAL, _CLEAR, _CLEAR_IF_ODD))
    if not counts.any():
        return None
    low, high = _OCTAVES[np.flatnonzero(counts)[[0, -1]] + [0, 1]]
    centre, scale = _moments(_OCTAVES, counts)
    if max(-low, high) < _POWERS[8]:  # Only zeros stand out, as beside a rare 1.
        return Scale(0.0, 1.0)
    if low * high > 0:
        edges = np.linspace(low - (high - low) / 4, high + (high - low) / 4, _BINS + 1)
        if (finer := filled(edges, np.full(_BINS, _CLEAR))).sum() > 0.7 * counts.sum():
            centre, scale = _moments(edges, finer)
    # The noise may hide a share of other values, such as zeros. Too small a scale would let them drown all columns.
    return Scale(float(f"{centre:.3g}"), float(f"{max(scale, abs(centre) * deviation / counts.sum()):.2g}"))


def _moments(edges: Numbers, counts: Numbers) -> tuple[float, float]:
    """Returns the mean and the standard deviation of values that are spread evenly within each bin."""
    middles = (edges[1:] + edges[:-1]) / 2
    mean = float(np.average(middles, weights=counts))
    return mean, math.sqrt(np.average((middles - mean) ** 2 + np.diff(edges) ** 2 / 12, weights=counts))


def _filled(counts: Numbers, limits: Numbers) -> Numbers:
    """Returns a noisy histogram with zeros outside its clearly filled ranges, which it takes from the fullest on.

    A range of k bins is clearly filled if its sum exceeds √k times the highest of their `limits`.
    """
    found = np.zeros(len(counts))
    while True:
        best, fullest = 1.0, None
        for length in (1, 2, 3, 4, 6, 8, 12):
            heights = windows(counts, length).sum(1) / (windows(limits, length).max(1) * math.sqrt(length))
            if heights[at := int(heights.argmax())] > best:
                best, fullest = heights[at], slice(at, at + length)
        if fullest is None:
            return found
        found[fullest] += counts[fullest].clip(0)
        counts[fullest] = 0
