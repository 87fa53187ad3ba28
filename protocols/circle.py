"""Gives each member a circle of s random neighbours with which it exchanges vectors, so its cost is independent of n.

A deal places the members on a ring in a random order, and draws s/2 distances. The neighbours of a member sit at these
distances from it, on both sides. So neighbours are mutual, and each member has exactly s, which are any s of the others
with equal probability. A new deal comes from time to time. Nobody chooses or announces its neighbours.

Two bounds apply. A circle has g = s+1 members, at most b are Byzantine or silent, and the mean is trimmed by b:

    (1)  √(2b/(g−3b)) + 1/√(g−b) < 1
    (2)  P[X > b] ≤ 1/10,000, where X counts the f Byzantine members among s neighbours

(1) keeps the honest members together. Values at ±∞ are worst, since a trimmed mean is monotone. If b honest values are
late too, the squared distance of the aggregate from the honest mean of the circle is at most 2b/(g−3b) of the honest
variance. That mean is 1/√(g−b) standard deviations from the mean of all honest members. Minkowski's inequality adds
both. The argument supposes that values do not depend on the deal.

(2) holds for each member and each deal, not for a whole run: no more than 1 in 10,000 circles is expected to have more
than b Byzantine members. Its honest member may then aggregate false values until the next deal.

Source: this argument. `tests/protocols/test_circle.py` confirms both bounds by enumeration.
"""

from dataclasses import dataclass
from fractions import Fraction
from functools import lru_cache
from hashlib import shake_256
from math import comb, sqrt

from p2pnode.protocols.committee import Committee
from p2pnode.protocols.header import PeerId

RISK_MAX = Fraction(1, 10_000)
"""The largest accepted probability that a member's neighbours include more Byzantine members than it tolerates.

It applies to one member and one random assignment of neighbours, and not to a whole run.
"""

_DOMAIN = b"p2pnode/circles/v1\0"
_KEY_BYTES = 8


class Deal:
    """One random assignment of neighbours to all n members. Every member computes the same one from the same arguments.

    Args:
        seed: Random bytes that nobody knew when the members were chosen.
        number: The position of this deal in the sequence of deals, from 0.
        n: The number of members.
        s: The number of neighbours of each member. It is even, and below n.
    """

    def __init__(self, seed: bytes, number: int, n: int, s: int) -> None:
        farthest = (n - 1) // 2
        assert s % 2 == 0
        assert 0 < s <= 2 * farthest
        keys = shake_256(b"%b%b %d" % (_DOMAIN, seed, number)).digest(_KEY_BYTES * (n + farthest))
        drawn = [keys[start : start + _KEY_BYTES] for start in range(0, len(keys), _KEY_BYTES)]
        self._ring = sorted(range(n), key=lambda member: drawn[member])
        self._place = {member: place for place, member in enumerate(self._ring)}
        distances = sorted(range(1, farthest + 1), key=lambda distance: drawn[n - 1 + distance])[: s // 2]
        self._offsets = sorted([*distances, *(-distance for distance in distances)])
        self._neighbours: dict[PeerId, tuple[PeerId, ...]] = {}

    def neighbours(self, member: PeerId) -> tuple[PeerId, ...]:
        """Returns the s members that exchange vectors with `member`, in the random order of the ring."""
        if member not in self._neighbours:
            place, n = self._place[member], len(self._ring)
            self._neighbours[member] = tuple(PeerId(self._ring[(place + offset) % n]) for offset in self._offsets)
        return self._neighbours[member]


@lru_cache(maxsize=8)
def deal(seed: bytes, number: int, n: int, s: int) -> Deal:
    """Returns the assignment of neighbours for these arguments from a cache, so that all simulated nodes share one."""
    return Deal(seed, number, n, s)


@dataclass(frozen=True, slots=True)
class Circle(Committee):
    """One member and its s neighbours, as a committee: `n` is s+1, and `f` is how many Byzantine members it tolerates.

    Args:
        me: The member at the centre of the circle.
        deal: The assignment that determines the neighbours of all members.
    """

    me: PeerId
    deal: Deal

    @property
    def members(self) -> tuple[PeerId, ...]:
        return tuple(sorted((self.me, *self.deal.neighbours(self.me))))

    def receivers(self, origin: PeerId) -> tuple[PeerId, ...]:
        return self.deal.neighbours(origin)


def circle_of(member: PeerId, members: Committee, size: Committee | None, seed: bytes, number: int) -> Committee:
    """Returns a member's circle of this size in the deal of this seed and number, or all members if `size` is None."""
    return members if size is None else Circle(size.n, size.f, member, deal(seed, number, members.n, size.n - 1))


def tolerated(s: int) -> int:
    """Returns b, the largest number of Byzantine or silent members that a circle of s neighbours tolerates.

    It is the largest b that satisfies bound (1) of this module, which keeps the honest members' models together.
    """
    return max((b for b in range(1, s // 3 + 1) if _drift(s + 1, b) < 1), default=0)


def _drift(g: int, b: int) -> float:
    """Returns how far a circle's aggregate may be from the mean of all honest values, in their standard deviations.

    The circle has g members, of which b are Byzantine or silent.
    """
    return sqrt(2 * b / (g - 3 * b)) + 1 / sqrt(g - b)


def risk(n: int, f: int, s: int) -> Fraction:
    """Returns the probability that an honest member's s random neighbours include more Byzantine
    ones than it tolerates.

    The network has n members, of which f are Byzantine. A circle tolerates `tolerated(s)`.
    """
    worse = range(tolerated(s) + 1, min(f, s) + 1)
    return Fraction(sum(comb(f, x) * comb(n - 1 - f, s - x) for x in worse), comb(n - 1, s))


def most_byzantine(n: int, s: int) -> int:
    """Returns the most Byzantine members that a network of n members with s random neighbours each tolerates.

    It is the largest f for which the probability that a circle has too many of them (`risk`) is at most `RISK_MAX`.
    """
    low, high = 0, n - 1
    while low < high:
        middle = (low + high + 1) // 2
        low, high = (middle, high) if risk(n, middle, s) <= RISK_MAX else (low, middle - 1)
    return low
