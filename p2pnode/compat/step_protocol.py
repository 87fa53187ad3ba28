"""Serves `StepProtocol` at its former import path, where it took a recipe and a number of steps in place of a plan."""

from typing import Any

from p2pnode.protocols.protocol import Context
from p2pnode.protocols.steps import sequence
from p2pnode.protocols.steps.deferred import DEFERRED_MAX as DEFERRED_MAX


class StepProtocol(sequence.StepProtocol):
    def __init__(self, party: Context, recipe: Any, steps: int, *arguments: Any, **options: Any) -> None:  # noqa: ANN401
        if "said" in options:
            options["proposed"] = options.pop("said")
        super().__init__(party, recipe.step_plan(steps), *arguments, **options)
