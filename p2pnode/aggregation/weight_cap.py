"""Limits the weights that follow from the members' numbers of samples, since Byzantine members may state false ones."""

from collections.abc import Sequence
from fractions import Fraction

HEAVIEST_SHARE = Fraction(1, 3)
"""The largest share of the total weight that any f members, the number that may be Byzantine, may have together.

It is about the share that f members have among 3f+1 equal ones. Near a half, the error of an aggregation rule has no
bound.
"""


def weight_cap(samples: Sequence[int], f: int, share: Fraction = HEAVIEST_SHARE) -> int:
    """Returns the highest cap on the members' numbers of samples with which no f members weigh more than this share.

    A member's weight is its number of samples, cut at the cap; each number must be at least 1. Where f members exceed
    the share even among equals, the cap is the smallest number, so all members weigh the same.
    """
    ordered = sorted(samples, reverse=True)
    low, high = ordered[-1], ordered[0]

    def is_light(cap: int) -> bool:
        capped = [min(number, cap) for number in ordered]
        return sum(capped[:f]) * share.denominator <= share.numerator * sum(capped)

    if is_light(high):
        return high
    # The share of the f heaviest members grows with the cap, so a binary search finds the highest cap.
    while low < high:
        cap = (low + high + 1) // 2
        low, high = (cap, high) if is_light(cap) else (low, cap - 1)
    return low
