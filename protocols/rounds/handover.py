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
from p2pnode.protocols.header import PeerId


class Succession(NamedTuple):
    """The facts about the next network that a handover needs: which members stay with their keys, and its f."""

    staying: frozenset[PeerId]
    f: int


class Handover:
    """One member's knowledge of the move to the next network: which members stay, and which have left already.

    Until a change is decided, it assumes that all members stay.
    """

    def __init__(self, committee: Committee) -> None:
        self.next = Succession(frozenset(committee.members), committee.f)
        self.moved: set[PeerId] = set()
        self._committee = committee

    def has_honest(self, members: Collection[PeerId]) -> bool:
        """Returns whether these members surely include an honest one.

        They do if they are more than this network's f, or if more of them stay than the next network's f.
        """
        if len(members) >= self._committee.ready_amplification_quorum:
            return True
        staying, next_f = self.next
        return next_f < self._committee.f and len(staying.intersection(members)) >= one_honest_quorum(next_f)

    @property
    def has_begun(self) -> bool:
        """Returns whether so many members have left for the next network that one of them must be honest."""
        return self.has_honest(self.moved)

    def may_begin(self, holders: AbstractSet[PeerId]) -> bool:
        """Returns whether a member may leave for the next network, because enough staying members have the last state.

        `holders` are the members that vouch for that state. Members that have left already count too.
        """
        staying, next_f = self.next
        return len(staying & (holders | self.moved)) >= handover_quorum(len(staying), self._committee.f, next_f)
