"""Decides how many past rounds a member keeps on its disk."""

from typing import NamedTuple, Self

from p2pnode.protocols.committee import Committee
from p2pnode.protocols.rounds.plan import Plan

RETAINED_ROUNDS = 16
"""Past rounds that stay on disk for slower peers. A state takes about as many bytes as 16 updates of 4 bits."""

UNSAVED_ROUNDS_MAX = 32
"""Rounds between two checkpoints, at most. Until then the disk keeps their updates."""

FORGET_EVERY = 8
"""Rounds that are forgotten together, because the signer rewrites its journal for it."""


class Retention(NamedTuple):
    """The same for all members of a network.

    Args:
        rounds: past rounds that a member keeps for slower peers.
        unsaved: rounds between two checkpoints, at most.
        batch: rounds that a member forgets together.
    """

    rounds: int
    unsaved: int
    batch: int

    @classmethod
    def of(cls, plan: Plan, committee: Committee) -> Self:
        return cls(RETAINED_ROUNDS, UNSAVED_ROUNDS_MAX, FORGET_EVERY)
