"""Brings a node back to its peers after a restart, a lost link, or a late start.

1. A restarted node resumes in the last step in which it proposed, with the same proposals. Its checkpoint or a power
   cut may put it into a later step; `p2pnode.node.steps.resume` reads that from the disk.
2. It repeats its proposals of the steps before, which slower peers may still need (`whole_steps`). So a network resumes
   even if all members stopped at once, in neighbouring steps.
3. On each new link, both ends send `Hello` with the oldest step that they retain, and repeat their messages since then
   (`StepProtocol._greet`). If the peers retain the node's step, the node simply takes each step that it has missed.
4. Otherwise it jumps to a step that f+1 peers have reached (`catch_up_step`, and `StepProtocol._jump`).
5. Its model is then stale, so it proposes the median of its peers' vectors instead (`stale_model`). The step's
   aggregate becomes its model. If a step exchanges one of r slices of the model, that takes r steps.
"""

from collections.abc import Mapping

from p2pnode.protocols.header import Digest, Slot
from p2pnode.protocols.steps.plan import StepPlan
from p2pnode.protocols.steps.progress import Progress


def whole_steps(plan: StepPlan, before: int, proposed: Mapping[Slot, Digest]) -> dict[int, list[tuple[Digest, ...]]]:
    """Returns the proposals that a node repeats when it resumes in the step `before`, by step, exchange and sub-round.

    They reach back as far as `proposed`, the node's saved proposals, covers every slot of each step.
    """
    steps: dict[int, list[tuple[Digest, ...]]] = {}
    for step in reversed(range(before)):
        slots = [
            [Slot(step, number, sub_round) for sub_round in range(exchange.sub_rounds(step))]
            for number, exchange in enumerate(plan.exchanges)
        ]
        if not all(slot in proposed for exchange in slots for slot in exchange):
            break
        steps[step] = [tuple(proposed[slot] for slot in exchange) for exchange in slots]
    return steps


def catch_up_step(progress: Progress) -> int | None:
    """Returns the step to which the node must jump because the messages of its own step are gone, or else None.

    The messages count as gone if f+1 peers claim so, or if one does and f+1 are too far ahead to retain them. So the
    Byzantine members alone can neither cause a jump, nor lead it beyond a step that an honest peer has reached. The
    jump leaves out no step of the last pass that the peers still retain.
    """
    if not progress.any_peer_has_left:
        return None
    step = progress.position.step
    oldest_obtainable = progress.confirmed(progress.retained_since)  # At most f members have forgotten this step.
    if progress.frontier <= step + progress.retained and oldest_obtainable <= step:
        return None
    return min(progress.frontier, max(oldest_obtainable, progress.plan.last_pass))
