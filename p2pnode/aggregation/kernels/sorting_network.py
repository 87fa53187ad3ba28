"""Builds sorting networks, which are fixed lists of comparators that sort any n values, and prunes them to the wanted
ranks.

Which positions a comparator takes does not depend on the data. So one list sorts all coordinates of n vectors at once:
in whole rows, in the lanes of a CPU register, or in the threads of a GPU.
"""

from functools import cache
from typing import NamedTuple


class Comparator(NamedTuple):
    """One step of a sorting network: it compares the values at the positions (wires) `low` and `high`.

    It puts their minimum on `low` if `wants_low` is true, and their maximum on `high` if `wants_high` is true. An
    output that is not wanted need not be computed.
    """

    low: int
    high: int
    wants_low: bool
    wants_high: bool


@cache
def comparators(n: int, first: int, stop: int, *, ordered: bool = False) -> tuple[Comparator, ...]:
    """Returns a pruned sorting network that selects the ranks first, …, stop − 1 of n values, counted from the
    smallest.

    Applied in order, its comparators bring these values to the positions (wires) first, …, stop − 1.

    Pruning walks back from the outputs. If a wire ends outside the wanted ranks, its half of the comparator is dropped.
    If only the set of wanted values matters, a comparator whose wires end on the same side is dropped too.

    Args:
        ordered: whether the selected values must also be sorted among themselves. This takes about a tenth more
            comparators, and makes sums in order of rank independent of the input order, to the bit.
    """
    inside: list[str | int] = [*range(first, stop)] if ordered else ["wanted"] * (stop - first)
    end: list[str | int | None] = [*["below"] * first, *inside, *["above"] * (n - stop)]
    plan = []
    for low, high in reversed(sorting_network(n)):
        if end[low] is None or end[low] != end[high]:
            plan.append(Comparator(low, high, end[low] not in ("below", "above"), end[high] not in ("below", "above")))
            # These wires now feed a comparator that is kept, so earlier comparators must deliver both values.
            end[low] = end[high] = None
    return tuple(reversed(plan))


def sorting_network(n: int) -> list[tuple[int, int]]:
    """Returns the pairs of positions which, compared and swapped in this order, sort any n values.

    The network is Batcher's odd-even merge sort; see Knuth, The Art of Computer Programming 3, 5.2.2, algorithm M.
    """
    pairs = []
    top = 1 << max(0, (n - 1).bit_length() - 1)
    p = top
    while p > 0:
        q, r, distance = top, 0, p
        while True:
            pairs += [(i, i + distance) for i in range(n - distance) if i & p == r]
            if q == p:
                break
            q, r, distance = q // 2, p, q - p
        p //= 2
    return pairs
