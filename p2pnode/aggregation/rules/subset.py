"""This module implements minimum-diameter averaging, the rule that averages the tightest subset of the input vectors.

The distances alone decide which subset that is. Two vectors, called rows here, are in *conflict* if they are farther
apart than D. A subset has a diameter of at most D if it keeps at most one row of each conflict. So the rows that it
leaves out are a vertex cover of the graph of conflicts. A search tree finds out whether f rows suffice for such a
cover. The tree's size depends on f, not on the number of subsets.
"""

from bisect import bisect_left
from collections.abc import Collection

import numpy as np
from numpy.typing import NDArray

from p2pnode.aggregation.rules.points import RuleResult, WeightedPoints
from p2pnode.errors import ConfigError

WORK_MAX = 1_500_000
"""The search for the tightest subset gives up after inspecting this many rows, which takes about a second.

One inspection takes 0.5 to 0.9 μs. The limit suffices for any distances among q vectors if f ≤ 16 and q ≤ 5f+1, as with
n = 6f+1 members, or if f ≤ 8 and q ≤ 1024. Within these bounds, no Byzantine vector can make the search give up.
"""


def minimum_diameter(points: WeightedPoints, f: int) -> RuleResult:
    """Return the mean of that subset of q − f of the q points whose diameter, its largest distance, is the smallest.

    This diameter is at most that of any q − f honest points. If q ≥ 2f+1, the subset has an honest point, and the mean
    is within the diameter of that point. If several subsets have the smallest diameter, the one whose sorted indices
    are lexicographically first wins. Such ties are common, since subsets may share their farthest pair. So another
    order of the points may give another mean, but never another diameter.

    Raises:
        ConfigError: the search needs more than `WORK_MAX` steps.

    Source: averaging agreement, arXiv 2008.00742, which calls the rule MDA, leaves ties open, and has q = n − f.
    """
    return points.mean_of(tightest(points.squared, f))


def tightest(squared: NDArray[np.float64], f: int) -> list[int]:
    """Return the ascending indices of the q − f vectors whose largest distance from each other is the smallest.

    `squared` is the (q, q) matrix of squared distances. If it has m different values, the search inspects at most
    q·1.47^f·(2.3·⌈log₂ m⌉ + 4.8) rows.

    Raises:
        ConfigError: the search needs more than `WORK_MAX` steps.
    """
    search = _Search(len(squared), f)
    diameters = np.unique(squared)
    everyone = (1 << len(squared)) - 1
    # The largest diameter is always possible and needs no search.
    least = bisect_left(
        diameters, True, hi=len(diameters) - 1, key=lambda most: search.covers(_conflicts(squared, most), everyone, f)
    )
    return search.first_kept(_conflicts(squared, diameters[least]))


def _conflicts(squared: NDArray[np.float64], most: float) -> list[int]:
    """Return a bit mask for each vector, in which bit j is set if its squared distance from vector j exceeds `most`."""
    packed = np.packbits(squared > most, axis=1, bitorder="little")
    return [int.from_bytes(row.tobytes(), "little") for row in packed]


class _Search:
    """This search finds at most f of q vectors whose removal leaves no conflict, which is a pair that is too far apart.

    It raises ConfigError once all its calls together have taken more than `WORK_MAX` steps.
    """

    def __init__(self, q: int, f: int) -> None:
        self.q, self.f = q, f
        self._work = 0

    def first_kept(self, conflicts: list[int]) -> list[int]:
        """Return the lexicographically first q − f indices of vectors of which no two are in conflict. They must exist.

        `conflicts` has a bit mask for each vector, of the vectors that are too far from it. Each call of `covers`
        decides on one vector, and leaves out either that vector or all in conflict with it. So there are at most f such
        calls.
        """
        live, spare, kept = (1 << self.q) - 1, self.f, []
        for row in range(self.q):
            if not live >> row & 1:
                continue
            against = conflicts[row] & live
            rest, left = live & ~(against | 1 << row), spare - against.bit_count()
            if not against or (left >= 0 and self.covers(conflicts, rest, left)):
                live, spare = live & ~against, left
                kept.append(row)
            else:
                live, spare = live & ~(1 << row), spare - 1
        return kept[: self.q - self.f]

    def covers(self, conflicts: list[int], live: int, spare: int) -> bool:
        """Return whether removing at most `spare` of the vectors in the bit mask `live` ends all conflicts among them.

        `conflicts` has a bit mask for each vector, of the vectors that are too far from it. No search tree has more
        than 2.3·1.47^spare nodes: T(k) = T(k−1) + T(k−3) + 1 while some vector has three conflicts, and cycles, which
        have at least three vectors, halve the rest.
        """
        tree: list[tuple[Collection[int], int, int]] = [(range(self.q), live, spare)]
        while tree:
            rows, live, spare = tree.pop()
            self._spend(len(rows))
            degrees = {
                row: degree for row in rows if live >> row & 1 and (degree := (conflicts[row] & live).bit_count())
            }
            if not degrees:
                return True
            tree += [(degrees, *branch) for branch in _branches(conflicts, degrees, live, spare)]
        return False

    def _spend(self, steps: int) -> None:
        self._work += steps
        if self._work > WORK_MAX:
            raise ConfigError(
                f"minimum-diameter: finding the best {self.q - self.f} of {self.q} vectors takes more than {WORK_MAX} "
                "steps",
                remedy=f"choose f below {self.f}, or a rule without a search, such as trimmed-mean",
                code="rule.search-too-large",
            )


def _branches(conflicts: list[int], degrees: dict[int, int], live: int, spare: int) -> list[tuple[int, int]]:
    """Return the children of a node in the search for a vertex cover. The caller tries the last one first.

    Each child is a pair: the bit mask of the remaining vectors, and the number of vectors that may still be removed.
    Either the vector with the most conflicts is removed, or all vectors in conflict with it are, if `spare` allows
    that. If a vector has a single conflict, it is always safe to remove the other vector. The list is empty if `spare`
    removals cannot suffice.

    `degrees` maps each remaining vector that has conflicts to their number.
    """
    most = max(degrees.values())
    if sum(degrees.values()) > 2 * spare * most:
        return []
    if 1 in degrees.values():
        leaf = _first(degrees, 1)
        return [(live & ~conflicts[leaf], spare - 1)]
    peak = _first(degrees, most)
    with_peak, without = (live & ~(1 << peak), spare - 1), (live & ~conflicts[peak], spare - most)
    return [with_peak, without] if most <= spare else [with_peak]


def _first(degrees: dict[int, int], wanted: int) -> int:
    return next(row for row, degree in degrees.items() if degree == wanted)
