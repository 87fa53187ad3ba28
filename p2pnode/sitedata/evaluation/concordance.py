"""Harrell's C-index: of two patients, how often the model gives the higher risk to the one whose event comes first.

A pair is comparable if the earlier time ends in an event. At equal times, an event comes before censoring, and two
events are not comparable. Equal risks count half. The work is O(n log² n), and the memory O(n).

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
    """For each row, the comparable pairs that it belongs to, and how many of these are concordant."""

    comparable: Numbers
    concordant: Numbers

    @classmethod
    def of(cls, risks: Numbers, times: Numbers, events: NDArray[np.bool_]) -> "Pairs":
        order, risk = 2 * _dense_ranks(times) + ~events, _dense_ranks(risks)
        reverse_order, reverse_risk = order.max() - order, risk.max() - risk
        later, safer = _before(reverse_order, risk, reverse_order[events], risk[events])
        comparable, concordant = _before(order[events], reverse_risk[events], order, reverse_risk)
        comparable[events] += later
        concordant[events] += safer
        return cls(comparable, concordant)

    @classmethod
    def of_strata(cls, strata: Sequence["Pairs"]) -> "Pairs":
        """The pairs of several sites, without any pair across two sites."""
        return cls(
            np.concatenate([one.comparable for one in strata]), np.concatenate([one.concordant for one in strata])
        )

    def c_index(self) -> Estimate:
        """With the influence of Hájek's projection of a ratio of U-statistics. It is NaN if no pair is comparable."""
        if not self.comparable.any():
            return Estimate(math.nan, np.zeros(len(self.comparable)))
        value = float(self.concordant.sum() / self.comparable.sum())
        return Estimate(value, 2 * (self.concordant - value * self.comparable) / self.comparable.mean())


def _dense_ranks(values: Numbers) -> _Ranks:
    return np.unique(values, return_inverse=True)[1]


def _before(places: _Ranks, values: _Ranks, own_places: _Ranks, own_values: _Ranks) -> tuple[Numbers, Numbers]:
    """For each own point: the points at a smaller place, and those of them with a smaller value, equal ones as halves.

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
