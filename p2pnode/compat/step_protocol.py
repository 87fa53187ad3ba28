"""Serves `StepProtocol` at its former import path, where it took a recipe and a number of steps in place of a plan."""

from operator import attrgetter
from typing import Any

from p2pnode.protocols.protocol import Context
from p2pnode.protocols.steps import sequence
from p2pnode.protocols.steps.deferred import DEFERRED_MAX as DEFERRED_MAX

_MOVED = {
    "progress": "end exchanging has_finisher lag lookahead_slot members_here oldest_retained_step retained",
    "agreements": "gathered pending_signatures received_from",
    "deferred": "congested",
    "plan": "steps",
    "resync": "age",
}
_PLACES = {name: f"{part}.{name}" for part, names in _MOVED.items() for name in names.split()} | {
    "exists": "plan.has",
    "present_step": "position.step",
    "resync_slot": "resync.awaited_slot",
    "skip_target": "skips.target",
}


class StepProtocol(sequence.StepProtocol):
    def __init__(self, party: Context, recipe: Any, steps: int, *arguments: Any, **options: Any) -> None:  # noqa: ANN401
        if "said" in options:
            options["proposed"] = options.pop("said")
        super().__init__(party, recipe.step_plan(steps), *arguments, **options)
        self.recipe = recipe

    def __getattr__(self, name: str) -> object:
        if name not in _PLACES:
            raise AttributeError(name)
        return attrgetter(_PLACES[name])(self)
