"""The default of `trimmed`: the members agree by rotated trimmed means, and each then removes the rotation's noise.

The agreement has several sub-rounds, between which the node waits for its peers. So a step calls `sub_round` for each
of them, and `next_model` at its end. `docs/specification/rotation.md` has the formulas.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import TypeVar

from p2pnode.arrays.vectors import Vector, WireVector
from p2pnode.defence.stages.constraints import Constraint, ConstraintFinder, projected
from p2pnode.defence.stages.unanimous import Unanimous

Mean = TypeVar("Mean")


@dataclass
class State:
    """What one node remembers. Only the `finder` outlasts a step.

    Args:
        keeps_unanimous: whether a weight on which all models agree keeps its value.
        candidates: the node looks for constraints in these segments of the next models that it gathers.
        constraints: those that it has found in this step.
        unanimous: the present step, with the weights on which its first gathered models agree.
    """

    finder: ConstraintFinder
    keeps_unanimous: bool
    candidates: list[slice] = field(default_factory=list)
    constraints: list[Constraint] = field(default_factory=list)
    unanimous: dict[int, Unanimous] = field(default_factory=dict)

    def begin_step(self, exchanged: slice, updated: Vector | None) -> None:
        """Chooses the candidates by the node's `updated` model, which is None if it may be stale."""
        self.candidates, self.constraints = self.finder.candidates(exchanged, updated), []


def sub_round(
    state: State,
    step: int,
    exchanged: slice,
    models: Sequence[WireVector],
    rotated_trimmed_mean: Callable[[Sequence[WireVector]], Mean],
) -> Mean:
    """Aggregates the `exchanged` slices of the gathered models.

    Only the first models of a step show what the sites' code has frozen, pruned or clamped. Later ones have noise.
    """
    if state.candidates:
        state.constraints, state.candidates = state.finder.among(step, models, exchanged, state.candidates), []
    if state.keeps_unanimous and step not in state.unanimous:
        state.unanimous = {step: Unanimous(models)}
    return rotated_trimmed_mean(models)


def next_model(state: State, step: int, agreed: Vector) -> Vector:
    """Returns the last sub-round's mean, with frozen and pruned weights restored, and clamped ones in their bounds."""
    if step in state.unanimous:
        agreed = state.unanimous.pop(step).restored(agreed)
    constraints, state.constraints = state.constraints, []
    return projected(agreed, constraints)
