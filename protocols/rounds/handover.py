"""Decides when a member leaves a network that has changed, so that its last state reaches the next one.

Of the s members that stay, at most b = min(f, f′) are faulty; f′ is the next network's bound. The others count for
nothing here: they bring no state along, and may be gone at any time.

* A member leaves once s−b of those that stay, and at least f′+1, hold the last state or have left.
* It follows b+1 that have left, with or without the state: one of them is honest.
* A member that has left still vouches for the state that it took along. So one holder can serve all who lag.

Guarantee, for s ≥ 2b+f′+1: once one honest member has left, all that stay follow, and f′+1 honest ones bring the state.
So every member of the next network can fetch it. With fewer, this holds if the faulty ones still vouch for it there.
"""

from collections.abc import Collection
from collections.abc import Set as AbstractSet
from typing import NamedTuple

from p2pnode.protocols.committee import Committee, handover_quorum, one_honest_quorum
from p2pnode.protocols.committee import staying_min as staying_min
from p2pnode.protocols.header import PeerId


class Succession(NamedTuple):
    """The members that are in the next network with their keys, and its f."""

    staying: frozenset[PeerId]
    f: int


class Handover:
    """What one member knows of the move. Until a change is decided, all stay."""

    def __init__(self, committee: Committee) -> None:
        self.next = Succession(frozenset(committee.members), committee.f)
        self.moved: set[PeerId] = set()
        self._committee = committee

    def has_honest(self, members: Collection[PeerId]) -> bool:
        """Whether one of these members is honest, by the bound of either network."""
        if len(members) >= self._committee.ready_amplification_quorum:
            return True
        staying, next_f = self.next
        return next_f < self._committee.f and len(staying.intersection(members)) >= one_honest_quorum(next_f)

    @property
    def has_begun(self) -> bool:
        """Whether an honest member has left."""
        return self.has_honest(self.moved)

    def may_begin(self, holders: AbstractSet[PeerId]) -> bool:
        """Whether enough members hold the last state."""
        staying, next_f = self.next
        return len(staying & (holders | self.moved)) >= handover_quorum(len(staying), self._committee.f, next_f)
