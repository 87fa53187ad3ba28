"""Minimum-diameter averaging: the rule that selects the tightest subset of the vectors.

The distances alone decide which subset that is. A subset has diameter at most D if it keeps at most one of any two rows
farther apart than D. So the rows left out are a vertex cover of the graph of these pairs. A search tree finds out
whether f rows suffice; its size depends on f, not on the number of subsets.
"""

from bisect import bisect_left
from collections.abc import Collection

import numpy as np
from numpy.typing import NDArray

from p2pnode.aggregation.rules.points import RuleResult, WeightedPoints
from p2pnode.errors import ConfigError

WORK_MAX = 1_500_000
"""Most row inspections in one search: about a second, at 0.5 to 0.9 μs each. It suffices for any distances if f ≤ 16
and q ≤ 5f+1, as with n = 6f+1 members, or if f ≤ 8 and q ≤ 1024. There, no Byzantine vector can cause a refusal."""


def minimum_diameter(points: WeightedPoints, f: int) -> RuleResult:
    """The mean of the q − f points with the least diameter, which is at most that of any q − f honest points.

    If q ≥ 2f+1, some honest point is among them, and the mean is within that diameter of it. If several subsets have
    the least diameter, the lexicographically first sorted indices win. Such ties are common, since subsets may share
    their farthest pair. So another order of the points may give another mean, but never another diameter.

    Raises:
        ConfigError: the search exceeds `WORK_MAX`.

    Source: averaging agreement, arXiv 2008.00742, MDA, which leaves ties open. There q = n − f.
    """
    return points.mean_of(tightest(points.squared, f))


def tightest(squared: NDArray[np.float64], f: int) -> list[int]:
    """The q − f rows with the least diameter, ascending, from (q, q) squared distances.

    Inspects at most q·1.47^f·(2.3·⌈log₂ m⌉ + 4.8) rows, for m different distances.

    Raises:
        ConfigError: the search exceeds `WORK_MAX`.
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
    """For each row, the rows farther from it than `most`, as bits of an integer."""
    packed = np.packbits(squared > most, axis=1, bitorder="little")
    return [int.from_bytes(row.tobytes(), "little") for row in packed]


class _Search:
    """Finds at most f of q rows whose removal ends all conflicts (see `_conflicts`), within `WORK_MAX`."""

    def __init__(self, q: int, f: int) -> None:
        self.q, self.f = q, f
        self._work = 0

    def first_kept(self, conflicts: list[int]) -> list[int]:
        """The lexicographically first q − f rows without conflict, which must exist.

        Each search decides on one row. It leaves out that row or all rows in conflict with it, so there are at most f
        searches.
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
        """Whether at most `spare` of the live rows cover every conflict between live rows.

        No search tree has more than 2.3·1.47^spare nodes: T(k) = T(k−1) + T(k−3) + 1 while some row has three
        conflicts, and cycles, of at least three rows, halve the rest.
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
    """The next (live rows, spare) to search. The caller tries the last one first.

    Either the row with most conflicts is in the cover, or all rows in conflict with it are, if `spare` allows. If a row
    has a single conflict, the cover may always take the other row. `degrees` maps live rows to their conflicts.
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
