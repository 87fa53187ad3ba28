"""Limits the weights that follow from the members' numbers of samples, since Byzantine members may state false ones."""

from collections.abc import Sequence
from fractions import Fraction

HEAVIEST_SHARE = Fraction(1, 3)
"""What any f members may weigh together: as much as among 3f+1 equal ones. Near a half, a rule's error has no bound."""


def weight_cap(samples: Sequence[int], f: int) -> int:
    """Returns the highest cap on these numbers ≥ 1 with which no f members exceed `HEAVIEST_SHARE`.

    Where even equal members exceed that share, the cap is the smallest number, so all are equal.
    """
    ordered = sorted(samples, reverse=True)
    low, high = ordered[-1], ordered[0]
    while low < high:  # the share of the heaviest grows with the cap
        cap = (low + high + 1) // 2
        capped = [min(number, cap) for number in ordered]
        low, high = (cap, high) if sum(capped[:f]) <= HEAVIEST_SHARE * sum(capped) else (low, cap - 1)
    return low
