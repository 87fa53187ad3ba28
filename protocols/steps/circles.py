"""Adapts the steps to the recipe `circles`, in which a node exchanges vectors only with some random neighbours.

`p2pnode.protocols.circle` draws the neighbours, anew for each pass over the model's slices. Other recipes use nothing
of this module.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import replace

from p2pnode.protocols.committee import Committee, one_honest_quorum
from p2pnode.protocols.effects import Effect, Evidence, Hello, SendAll, SendVector
from p2pnode.protocols.header import PeerId
from p2pnode.protocols.steps.plan import StepPlan
from p2pnode.protocols.steps.progress import Progress


def addressed_to_neighbours(effects: Iterable[Effect], progress: Progress) -> Iterator[Effect]:
    """Yields an agreement's effects, but sends only to the step's neighbours what the agreement would send to all."""
    for effect in effects:
        match effect:
            case SendAll(message) if not isinstance(message, Hello | Evidence):
                yield replace(effect, to=progress.peers(message.slot.step))
            case SendVector(header, None):
                yield from (SendVector(header, peer) for peer in progress.peers(header.slot.step))
            case _:
                yield effect


def next_step_with_circle(
    plan: StepPlan, step: int, exchanging: Callable[[int], Committee], latest_steps: Mapping[PeerId, int]
) -> int:
    """Returns the first step of a later circle in which a stalled node can go on, or `step` if there is none.

    One circle in 10,000 may have more silent members than the b that it tolerates. The other nodes then go on in new
    circles. This node follows them to its latest circle that b+1 neighbours have reached, since one of these is honest.

    Args:
        step: The step in which the node has waited for long.
        exchanging: Returns the node's circle in a given step.
        latest_steps: The latest step that each member claims to have reached.
    """
    for first in sorted({latest - latest % plan.slices for latest in latest_steps.values()}, reverse=True):
        circle = exchanging(first)
        arrived = sum(latest_steps[member] >= first for member in circle.members)
        if first > step and arrived >= one_honest_quorum(circle.f):
            return first
    return step
