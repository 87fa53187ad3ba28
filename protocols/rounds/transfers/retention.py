"""Decides how many past rounds a member keeps on its disk: a fixed number, or fewer if their bytes do not fit."""

from dataclasses import replace
from typing import NamedTuple, Self

from p2pnode.protocols.committee import Committee
from p2pnode.protocols.rounds.plan import TRAINING, Plan

RETAINED_ROUNDS = 16
"""Past rounds that stay on disk for slower peers. A state takes about as many bytes as 16 updates of 4 bits."""

UNSAVED_ROUNDS_MAX = 16
"""Rounds between two checkpoints, at most. A restart needs their updates, so more would add to the retained ones."""

FORGET_EVERY = 8
"""Rounds that are forgotten together, because the signer rewrites its journal for it."""

HOME_MODELS, HOME_SPARE_BYTES = 12, 32 * 2**20
"""The large files of a home should take at most so many times the exchanged parameters, and these bytes."""

MASKED_ROUNDS_MIN = 3
"""Rounds for which a log with masks has room: the present one, the last one, and the updates of equivocators."""


def log_room(model_bytes: int, state_bytes: int, own_bytes: int) -> int:
    """The bytes that a home has for updates while it replaces its checkpoint.

    It also holds the initial weights twice, both checkpoints, and a state on its way to or from a peer. But the log may
    take that state's room. A joiner could never catch up if a state took longer to fetch than all retained rounds.

    Args:
        own_bytes: of a checkpoint beside the common state, such as the optimizer's moments.
    """
    free = (HOME_MODELS - 2) * model_bytes + HOME_SPARE_BYTES - 2 * (state_bytes + own_bytes)
    return max(free - state_bytes, min(free, state_bytes), 0)


def with_room_for_masks(plan: Plan, n: int) -> Plan:
    """The last round must stay on disk. A slower member may need its pieces while too few have the next state."""
    if not plan.collusion or plan.log_bytes is None:
        return plan
    return replace(plan, log_bytes=max(plan.log_bytes, MASKED_ROUNDS_MIN * plan.round_bytes(n)))


class Retention(NamedTuple):
    """A member's disk holds the updates of at most `rounds` + `batch` rounds, the present one included.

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
        if plan.log_bytes is None or TRAINING not in plan.update_bytes:
            return cls(RETAINED_ROUNDS, UNSAVED_ROUNDS_MAX, FORGET_EVERY)
        return cls.within(plan.log_bytes // plan.round_bytes(committee.n))

    @classmethod
    def within(cls, fitting: int) -> Self:
        """For a disk with room for so many rounds.

        Below two, each round gets a checkpoint. The log can then drop the past round as soon as it needs the room.
        """
        if fitting < 2:
            return cls(1, 1, 1)
        rounds = min(fitting - 1, RETAINED_ROUNDS)
        return cls(rounds, min(rounds + 1, UNSAVED_ROUNDS_MAX), min(fitting - rounds, FORGET_EVERY))
