"""Decides how many past rounds a member keeps on its disk: a fixed number, or fewer if their bytes do not fit."""

from dataclasses import replace
from typing import NamedTuple, Self

from p2pnode.protocols.committee import Committee
from p2pnode.protocols.rounds.plan import TRAINING, Plan

RETAINED_ROUNDS = 16
"""The most past rounds whose updates a member keeps on disk, so that slower peers can catch up from them.

A whole state takes about as many bytes as 16 updates of 4 bits a parameter.
"""

UNSAVED_ROUNDS_MAX = 16
"""The most rounds between two checkpoints.

A restart needs the updates of these rounds, so a larger number would add to the rounds that stay on disk.
"""

FORGET_EVERY = 8
"""The most rounds whose records are deleted in one batch.

Batches save work, as the signer rewrites its journal for each.
"""

HOME_MODELS, HOME_SPARE_BYTES = 12, 32 * 2**20
"""The disk budget of a node's folder for its large files.

They should take at most `HOME_MODELS` times the bytes of the exchanged parameters, plus `HOME_SPARE_BYTES`.
"""

MASKED_ROUNDS_MIN = 3
"""The fewest rounds for which the log of updates has room under secure aggregation.

It needs room for the present round, for the last one, and for the extra updates of members that equivocate.
"""


def log_room(model_bytes: int, state_bytes: int, own_bytes: int) -> int:
    """Returns the bytes of a node's disk budget that remain for the log of updates,
    even while it replaces a checkpoint.

    The node's folder also holds the initial weights twice, both checkpoints, and a state on its way to or from a peer.
    But the log may take that state's room. A joiner could never catch up if a state took longer to fetch than all
    retained rounds.

    Args:
        model_bytes: The size of the exchanged parameters.
        state_bytes: The size of the common state.
        own_bytes: The size of what a checkpoint holds beside the common state, such as the optimizer's moments.
    """
    free = (HOME_MODELS - 2) * model_bytes + HOME_SPARE_BYTES - 2 * (state_bytes + own_bytes)
    return max(free - state_bytes, min(free, state_bytes), 0)


def with_room_for_masks(plan: Plan, n: int) -> Plan:
    """Returns the plan with its disk limit raised to hold `MASKED_ROUNDS_MIN` rounds, if updates are masked.

    The last round must stay on disk, because a slower member may need its sums of masks while too few members have the
    next state.
    """
    if not plan.collusion or plan.log_bytes is None:
        return plan
    return replace(plan, log_bytes=max(plan.log_bytes, MASKED_ROUNDS_MIN * plan.round_bytes(n)))


class Retention(NamedTuple):
    """The numbers of rounds that a member keeps on disk, leaves without a checkpoint, and deletes together.

    The disk holds the updates of at most `rounds` + `batch` rounds, the present one included.

    Args:
        rounds: The number of past rounds that the member keeps for slower peers.
        unsaved: The most rounds between two checkpoints.
        batch: The number of rounds that the member deletes together.
    """

    rounds: int
    unsaved: int
    batch: int

    @classmethod
    def of(cls, plan: Plan, committee: Committee) -> Self:
        """Returns the retention that fits the plan's disk limit, or the default one if the plan has no limit."""
        if plan.log_bytes is None or TRAINING not in plan.update_bytes:
            return cls(RETAINED_ROUNDS, UNSAVED_ROUNDS_MAX, FORGET_EVERY)
        return cls.within(plan.log_bytes // plan.round_bytes(committee.n))

    @classmethod
    def within(cls, fitting: int) -> Self:
        """Returns the retention for a disk that has room for the updates of `fitting` rounds.

        With room for fewer than two, each round gets a checkpoint. The log can then drop the past round as soon as it
        needs the room.
        """
        if fitting < 2:
            return cls(1, 1, 1)
        rounds = min(fitting - 1, RETAINED_ROUNDS)
        return cls(rounds, min(rounds + 1, UNSAVED_ROUNDS_MAX), min(fitting - rounds, FORGET_EVERY))
