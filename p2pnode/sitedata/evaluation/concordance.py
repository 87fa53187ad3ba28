"""Computes Harrell's C-index: how often a survival model gives the higher risk to that patient of a pair whose event
comes first.

A pair is comparable if the earlier time ends in an event. At equal times, an event comes before censoring, and two
events are not comparable. Equal risks count half. For n rows, the time is O(n log² n) and the memory is O(n).

Source: Harrell et al., JAMA 247 (1982).
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from p2pnode.sitedata.evaluation.measures import Estimate
from p2pnode.sitedata.statistics import Numbers

_Ranks = NDArray[np.int64]


@dataclass(frozen=True, eq=False)
class Pairs:
    """Holds, for each row of survival data, the counts of pairs of rows from which Harrell's C-index is computed.

    Args:
        comparable: the number of pairs that contain the row and in which the earlier time ends in an event.
        concordant: the number of these pairs in which the row with the earlier event has the higher predicted risk.
            Equal risks count half.
    """

    comparable: Numbers
    concordant: Numbers

    @classmethod
    def of(cls, risks: Numbers, times: Numbers, events: NDArray[np.bool_]) -> Pairs:
        """Counts the comparable and the concordant pairs of each row, from its predicted risk, its time, and whether it
        ends in an event.
        """
        order, risk = 2 * _dense_ranks(times) + ~events, _dense_ranks(risks)
        reverse_order, reverse_risk = order.max() - order, risk.max() - risk
        later, safer = _before(reverse_order, risk, reverse_order[events], risk[events])
        comparable, concordant = _before(order[events], reverse_risk[events], order, reverse_risk)
        comparable[events] += later
        concordant[events] += safer
        return cls(comparable, concordant)

    @classmethod
    def of_strata(cls, strata: Sequence[Pairs]) -> Pairs:
        """Concatenates the counts of pairs from several sites. Rows of different sites never form a pair."""
        return cls(
            np.concatenate([one.comparable for one in strata]), np.concatenate([one.concordant for one in strata])
        )

    def c_index(self) -> Estimate:
        """Returns the C-index, which is the share of comparable pairs that are concordant, or NaN if no pair is
        comparable.

        The estimate includes each row's influence, for confidence intervals. It comes from Hájek's projection of a
        ratio of U-statistics.
        """
        if not self.comparable.any():
            return Estimate(math.nan, np.zeros(len(self.comparable)))
        value = float(self.concordant.sum() / self.comparable.sum())
        return Estimate(value, 2 * (self.concordant - value * self.comparable) / self.comparable.mean())


def _dense_ranks(values: Numbers) -> _Ranks:
    """Returns for each value the number of distinct values that are smaller."""
    return np.unique(values, return_inverse=True)[1]


def _before(places: _Ranks, values: _Ranks, own_places: _Ranks, own_values: _Ranks) -> tuple[Numbers, Numbers]:
    """Counts, for each query point, the reference points that precede it, and those of them that also have a smaller
    value.

    The reference points are given by `places` and `values`, and the query points by `own_places` and `own_values`. A
    point precedes another if its place is smaller. In the second count, an equal value counts half.

    As in a Fenwick tree, the places below p form one block of 2^k places for each bit k that is set in p.
    """
    width = max(values.max(initial=0), own_values.max(initial=0)) + 1
    smaller = np.zeros(len(own_places))
    for bit in range(int(own_places.max(initial=0)).bit_length()):
        keys, has_block = np.sort((places >> bit) * width + values), (own_places >> bit) % 2 == 1
        first = ((own_places[has_block] >> bit) - 1) * width
        own = first + own_values[has_block]
        smaller[has_block] += (keys.searchsorted(own) + keys.searchsorted(own, "right")) / 2 - keys.searchsorted(first)
    return np.sort(places).searchsorted(own_places).astype(np.float64), smaller
