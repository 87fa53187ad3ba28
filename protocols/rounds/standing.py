"""Judges a member's state by those that its peers have announced for the same round. A tie is no majority.

Guarantees:

* A member gives up a state that it has computed only for one that more members hold than any other state, and only once
  n−f members have announced theirs. So with f = 0, neither the order of the members nor that of their messages matters.
* While at most f members are faulty, an honest member is always `UNCHALLENGED`. The faulty ones are too few to make a
  state credible, and once all members have announced their states, n−f hold the honest one.
"""

from enum import Enum, auto

from p2pnode.protocols.committee import Committee
from p2pnode.protocols.header import Digest, Slot
from p2pnode.protocols.rounds.peers import Vouches

DISPUTE_S = 600.0
"""The seconds for which members with different states wait for absent ones, before they treat that as a tie."""


class Standing(Enum):
    """What the announced states say about a member's own."""

    UNCHALLENGED = auto()
    """Nothing speaks against it, or it prevails."""
    DISPUTED = auto()
    """The states differ, and members that have not announced theirs may still settle which is right."""
    OUTVOTED = auto()
    """Another state prevails."""
    TIED = auto()
    """All members have announced their states, and none prevails."""


def standing(vouches: Vouches, committee: Committee, slot: Slot, own: Digest) -> Standing:
    """Returns the standing of a member's `own` state, from which the round `slot` starts."""
    known, is_initial = len(vouches.states(slot)), slot == vouches.initial
    # Different initial weights are no fault, and members may take long to start.
    waiting = Standing.UNCHALLENGED if is_initial else Standing.DISPUTED
    if known < committee.gather_quorum:
        return waiting if any(state != own for state in vouches.credible(slot)) else Standing.UNCHALLENGED
    if (vouched := vouches.vouched(slot)) == own:
        return Standing.UNCHALLENGED
    if vouched is not None and (is_initial or len(vouches.holders(slot, vouched)) > len(vouches.holders(slot, own))):
        return Standing.OUTVOTED
    return Standing.TIED if known == committee.n else waiting
