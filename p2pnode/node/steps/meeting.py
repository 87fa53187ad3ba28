"""Decides in which step a node goes on after a long wait, and which steps it repeats after a restart. Pure."""

from collections.abc import Callable, Mapping

from p2pnode.config.recipe import Recipe
from p2pnode.protocols.committee import Committee, one_honest_quorum
from p2pnode.protocols.header import Digest, PeerId, Slot

RESERVED_STEPS_MAX = 64
"""A power cut makes a node skip at most so many steps, so peers believe no node that it skips more."""


def skipped_steps_max(steps: int) -> int:
    """How many of a run's steps a node readily skips for members that say they lost power."""
    return steps // 8


def reserved_steps_max(steps: int) -> int:
    """How many of a run's steps a node reserves at a time. Its peers readily skip those of two power cuts, or more."""
    return min(RESERVED_STEPS_MAX, skipped_steps_max(steps) // 2)


def meeting_step(earliest: int, steps: int) -> int:
    """The next of the steps in which nodes meet that have lost each other. They are one reservation apart."""
    apart = max(1, reserved_steps_max(steps))
    return -(-earliest // apart) * apart


def next_step_with_quorum(
    members: Committee,
    me: PeerId,
    step: int,
    latest_steps: Mapping[PeerId, int],
    retained_since: Mapping[PeerId, int],
) -> int:
    """The earliest later step in which n−f members say that they take part; `step` itself if there is none.

    f of them may be Byzantine and name a step in which they then do nothing.

    Args:
        step: in which the node has waited for long.
        latest_steps: the latest step that each member spoke of.
        retained_since: the first step in which each member says that it takes part.
    """

    def present_from(member: PeerId) -> int | None:
        since = retained_since[member]
        if since > step:
            return min(since, step + RESERVED_STEPS_MAX)
        return step if member == me or latest_steps[member] >= step else None

    present = sorted(first for member in members.members if (first := present_from(member)) is not None)
    return next((first for first in present[members.gather_quorum - 1 :] if first > step), step)


def next_step_with_circle(
    recipe: Recipe,
    step: int,
    exchanging: Callable[[int], Committee],
    latest_steps: Mapping[PeerId, int],
) -> int:
    """The first step of a later circle in which the node can go on; `step` itself if there is none.

    In one circle of 10,000, more members may be silent than it tolerates. Then the others go on in new circles, and so
    does this node: in the latest one in which b+1 members speak, at least one of them honest.

    Args:
        exchanging: the members that exchange vectors with this node in a step.
    """
    for deal in sorted({latest // recipe.slices for latest in latest_steps.values()}, reverse=True):
        first = deal * recipe.slices
        circle = exchanging(first)
        speaking = sum(latest_steps[member] >= first for member in circle.members)
        if first > step and speaking >= one_honest_quorum(circle.f):
            return first
    return step


def whole_steps(recipe: Recipe, before: int, said: Mapping[Slot, Digest]) -> dict[int, list[tuple[Digest, ...]]]:
    """Proposals of the steps before `before`, by exchange and sub-round, back to the first incomplete step."""
    steps: dict[int, list[tuple[Digest, ...]]] = {}
    for step in reversed(range(before)):
        slots = [
            [Slot(step, number, sub_round) for sub_round in range(exchange.sub_rounds(step))]
            for number, exchange in enumerate(recipe.exchanges)
        ]
        if not all(slot in said for exchange in slots for slot in exchange):
            break
        steps[step] = [tuple(said[slot] for slot in exchange) for exchange in slots]
    return steps
