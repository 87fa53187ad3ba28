"""Bounds the steps that a power cut costs, and computes the step in which the members meet again after one."""

from collections.abc import Mapping

from p2pnode.protocols.committee import Committee
from p2pnode.protocols.header import PeerId

RESERVED_STEPS_MAX = 64
"""The most steps that a power cut makes a node skip. Its peers follow no larger claim."""


def skipped_steps_max(steps: int) -> int:
    """Returns how many of a run's steps a node readily skips, in all, for members that claim to have lost power."""
    return steps // 8


def reserved_steps_max(steps: int) -> int:
    """Returns how many of a run's steps a node may reserve at a time. Its peers readily skip at least twice as many."""
    return min(RESERVED_STEPS_MAX, skipped_steps_max(steps) // 2)


def meeting_step(earliest: int, steps: int) -> int:
    """Returns the first meeting step from `earliest` on, in a run of so many steps.

    Nodes that have lost each other go to such a step. The meeting steps are one reservation apart, and no claim of a
    peer can move them.
    """
    apart = max(1, reserved_steps_max(steps))
    return -(-earliest // apart) * apart


def next_step_with_quorum(
    members: Committee,
    me: PeerId,
    step: int,
    latest_steps: Mapping[PeerId, int],
    retained_since: Mapping[PeerId, int],
) -> int:
    """Returns the earliest later step in which n−f members claim to take part, or `step` if there is none.

    Up to f of them may be Byzantine, and name a step in which they then do nothing.

    Args:
        step: The step in which the node has waited for long.
        latest_steps: The latest step that each member claims to have reached.
        retained_since: The earliest step in which each member claims to take part.
    """

    def present_from(member: PeerId) -> int | None:
        since = retained_since[member]
        if since > step:
            return min(since, step + RESERVED_STEPS_MAX)
        return step if member == me or latest_steps[member] >= step else None

    present = sorted(first for member in members.members if (first := present_from(member)) is not None)
    return next((first for first in present[members.gather_quorum - 1 :] if first > step), step)
