"""Compares the members' updates of one step with each other, at a fixed sample of the coordinates.

Directions are compared by signs, which are alike under SGD and Adam, and which a few large weights cannot dominate.
Each figure is a median over the other members, so a minority of them can shift it only within the honest values.
"""

from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

RUNS_MAX, RUN = 512, 8
"""The sample has at most so many runs of neighbouring coordinates, and each run has so many of them."""

MEMBERS_MIN = 3
"""Of two members that differ, neither stands out."""

SIGNS_MIN = 64
"""Fewer changing weights show little. A sound site may disagree on all of them, or be at its optimum in all."""

_LOG_RATIO_MAX = np.log(1e4)
"""One step cannot outweigh many others, however long an update is."""

Numbers = NDArray[np.float64]


class Correlation(NamedTuple):
    """How far each member's signs agree with the others'.

    Args:
        value: It is 1 if all signs agree, 0 if they agree by chance, and −1 if all are opposite.
        signs: The number of signs on which the value rests. Zeros have none.
    """

    value: Numbers
    signs: Numbers


def sampled_coordinates(length: int, random: np.random.Generator) -> NDArray[np.int64]:
    """Returns the ascending indices of a sample of a vector. A short vector is taken whole."""
    runs = -(-length // RUN)
    starts = RUN * np.sort(random.choice(runs, min(runs, RUNS_MAX), replace=False))
    indices = (starts[:, None] + np.arange(RUN)).ravel()
    return indices[indices < length]


def log_lengths(updates: Numbers, local_steps: Numbers) -> Numbers:
    """Returns the logarithm of each update's length over the median length. No update may be zero.

    A slow site takes fewer local steps. Whatever difference these explain is left out.
    """
    lengths, steps = np.log(np.einsum("ij,ij->i", updates, updates)) / 2, np.log(local_steps)
    lengths, steps = lengths - _median(lengths), steps - _median(steps)
    unexplained = lengths - lengths.clip(np.minimum(steps, 0), np.maximum(steps, 0))
    return np.asarray(unexplained.clip(-_LOG_RATIO_MAX, _LOG_RATIO_MAX))


def agreement(updates: Numbers, blur: float = 0.0) -> Correlation:
    """Returns how far each update points the same way as the others.

    It compares the differences between neighbouring weights. A site with more samples of a class raises all weights of
    a unit together, which these differences leave out. So unlike shares of the classes matter less than wrong labels.
    """
    return _correlation(np.diff(updates), blur)


def response(updates: Numbers, earlier: Numbers, blur: float = 0.0) -> Correlation:
    """Returns how far each member's update has changed since an earlier step as the others' have.

    When the model moves, a site that lowers a loss pulls less in the direction of that move, whatever its labels are.
    So sound sites respond alike, even when they pull against each other. A site that raises a loss pulls ever more: it
    keeps winning, and its response is negative.
    """
    return _correlation(updates - earlier, blur)


def cosines(rows: NDArray[np.float32]) -> Numbers:
    """Returns the median cosine of each row with the others. Like `agreement`, it compares neighbours' differences."""
    differences = np.diff(rows).astype(np.float64)
    products = differences @ differences.T
    lengths = np.sqrt(products.diagonal()).clip(np.finfo(np.float32).tiny)
    return _median(_with_others(products / np.outer(lengths, lengths)))


def _correlation(values: Numbers, blur: float) -> Correlation:
    """Returns the correlation of the rows' signs, as far as it also holds without the values within the `blur`.

    Most weights change little in a step. So a small difference between two members' models decides most signs.
    """
    plain = _of_signs(values, 0.0)
    if not blur:
        return plain
    usual = np.sqrt(_median(np.einsum("ij,ij->i", values, values)) / max(values.shape[1], 1))
    clear = _of_signs(values, blur * float(usual)).value
    return Correlation(plain.value.clip(np.minimum(clear, 0), np.maximum(clear, 0)), plain.signs)


def _of_signs(values: Numbers, least: float) -> Correlation:
    signs = ((values > least).view(np.int8) - (values < -least).view(np.int8)).astype(np.float32)
    present = np.abs(signs)
    common = present @ present.T
    pairs = np.stack([signs @ signs.T / np.maximum(common, 1), common], dtype=np.float64)
    return Correlation(*_median(_with_others(pairs)))


def _with_others(pairs: Numbers) -> Numbers:
    """Leaves out the diagonal of the last two axes."""
    return pairs[..., ~np.eye(pairs.shape[-1], dtype=bool)].reshape(*pairs.shape[:-1], -1)


def _median(values: Numbers) -> Numbers:
    """Returns the median along the last axis. For a few values, that of numpy takes ten times as long."""
    ordered, count = np.sort(values), values.shape[-1]
    return np.asarray((ordered[..., (count - 1) // 2] + ordered[..., count // 2]) / 2)
