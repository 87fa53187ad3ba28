"""Decides from a script's meaning alone whether a look at the model feeds back into its training.

A look is a pass without gradients. It may see the common model, and the model may keep those weights until the next
training pass, backward pass or step. A script feeds back if

- its training uses the result of a look,
- it reads or writes the weights for training in that interval, as a look does whose forward pass writes them, or
- it loads a checkpoint that it took in that interval.
"""

from tests.oracle.models import LEARNS, WRITES
from tests.oracle.parts import Event


def feeds_back(script):
    traits = {trait for part in script.parts for trait in part.traits}
    always = {Event.FEEDS}
    always |= {Event.RUNS_FORWARD} if WRITES in traits else set()
    always |= {Event.IN_TRAIN_MODE} if LEARNS in traits else set()
    looked, saved_a_look = False, {}
    for name, event in _events(script):
        if event in always or (looked and event in (Event.TOUCHES, Event.LOADS)):
            return True
        if event is Event.LOADS and saved_a_look.get(name):
            return True
        if event is Event.SAVES:
            saved_a_look[name] = looked
        looked = event is Event.LOOKS or (looked and event is not Event.TRAINS)
    return False


def _events(script):
    """(part's name, event), in the order of the run."""
    trains = [("", Event.TRAINS)]
    touches = [("", Event.TOUCHES)] * any("touches before the step" in part.traits for part in script.parts)

    def of(slot, step):
        due = [(name, action) for name, action in script.actions(slot) if action.schedule.is_due(step)]
        return [(name, event) for name, action in due for event in action.events]

    for step in range(1, script.steps + 1):
        inner = of("before_backward", step) + trains + of("before_step", step)
        yield from of("before_pass", step) + trains + inner + touches + trains
        if step < script.steps:
            yield from of("after_step", step)
