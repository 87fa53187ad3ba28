"""Caps the length of the updates, so that an attacker cannot widen its own room.

An attacker's room follows the lengths of the honest updates. Under SGD, these grow with the model's weights. So an
attacker that makes the weights grow gets more room to make them grow, and the run explodes.

Honest updates have good reasons to grow, too: a warm-up, a restart of the schedule, unfrozen layers or new data. But
then the updates grow first, and the weights follow slowly. So the cap allows the lengths that the run has had before,
and any greater length as long as the weights do not outgrow their own past. It needs no site's learning rate.
"""

import math

import numpy as np

from p2pnode.aggregation.huber import squared_radii
from p2pnode.aggregation.reproducible import Array, clipping
from p2pnode.arrays.vectors import Vector
from p2pnode.defence.stages.outer_step import JUMP
from p2pnode.defence.updates import ShortenedUpdates, Updates
from p2pnode.updates import kernels

GROWTH_ROOM = 1.5
"""An update may be so many times as long as the cap's reference. That reference can then grow like √rounds."""

SMALL_WEIGHTS = 2.0
"""Among d weights, so many times √d is added to their squared length, which is a few times that of a new layer.

So weights that begin near zero can grow quickly to a usual size.
"""

_ROWS = _ROUNDS, _LENGTH, _HIGHEST, _SIZE, _JUMPED_FROM = range(5)
"""The state has the number of rounds, the mean of their capped lengths, the highest value that this mean has had,
the mean size of the model, and its size before the last round if that was a jump."""


class GrowthCap:
    """Remembers how long the updates and how large the model have been.

    Attributes:
        table: the whole state, which is zero in a new network.
    """

    def __init__(self) -> None:
        self.table: Array = np.zeros(len(_ROWS))

    def shortened(self, updates: Updates, size: float) -> Updates:
        """Enters a round, and returns its updates, of which none is longer than the cap. `size` is a `model_size`."""
        products = updates.euclidean.products
        spread = math.sqrt(squared_radii(products, updates.f).min())
        lengths, is_last = np.sqrt(products.diagonal()), updates.step + 1 == updates.steps
        usual = np.sort(lengths)[max(updates.f, len(lengths) - updates.f - 2)]
        factors = clipping(lengths, self._enter(size, usual, spread, is_last=is_last))
        return updates if factors.min() == 1 else ShortenedUpdates.of(updates, factors=factors)

    def shorten_mean(self, mean: Vector, usual_length: float, size: float, *, is_last: bool) -> float:
        """Enters a round under masks, in which no update is longer than the usual length.

        It shortens their mean in place, as if each update had been capped, and returns the usual length after that.
        """
        spread = math.sqrt(max(0.0, usual_length * usual_length - kernels.squared_length(mean)))
        if (cap := self._enter(size, usual_length, spread, is_last=is_last)) >= usual_length:
            return usual_length
        mean *= np.float32(cap / usual_length)
        return cap

    def _enter(self, size: float, length: float, spread: float, *, is_last: bool) -> float:
        """Enters a round, and returns the greatest length that its updates may keep.

        A change on which the sites agree is a jump. It arrives whole, as loaded or pruned weights must, and counts as
        no growth. In the last round, the model must keep the sites' bounds, so only far longer updates are cut.

        Args:
            length: that of the (f+2)-th longest update, but at least of the (f+1)-th shortest. So f attackers and one
                honest accident cannot raise it.
            spread: the distance within which most updates lie of each other.
        """
        if not length:
            return math.inf
        table = self.table
        if table[_JUMPED_FROM]:
            table[_SIZE] *= size / table[_JUMPED_FROM]
        table[_JUMPED_FROM] = size if JUMP * spread < length else 0
        if table[_JUMPED_FROM]:
            return math.inf
        table[_ROUNDS] += 1
        table[_SIZE] += (size - table[_SIZE]) / table[_ROUNDS]
        steady = np.square(np.square(min(1.0, table[_SIZE] / size)))
        cap = GROWTH_ROOM * float(max(table[_HIGHEST], steady * length))
        table[_LENGTH] += (min(length, cap) - table[_LENGTH]) / table[_ROUNDS]
        table[_HIGHEST] = max(table[_HIGHEST], table[_LENGTH])
        return max(cap, JUMP * length) if is_last else cap


def model_size(squared_length: float, weights: int) -> float:
    """Returns the size that the cap gives a model of so many weights with this squared Euclidean norm."""
    return math.sqrt(squared_length + SMALL_WEIGHTS * math.sqrt(weights))
