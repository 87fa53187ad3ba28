"""The default of `trimmed`: the members agree by rotated trimmed means, and each then removes the rotation's noise.

The agreement has several sub-rounds, between which the node waits for its peers. So a step calls `sub_round` for each
of them, and `next_model` at its end. `docs/specification/rotation.md` has the formulas.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from p2pnode.arrays.vectors import Vector, WireVector
from p2pnode.defence.stages.constraints import Constraint, ConstraintFinder, projected
from p2pnode.defence.stages.unanimous import Unanimous

if TYPE_CHECKING:
    from p2pnode.defence.stages.outward import OutwardLimit


@dataclass
class State:
    """What one node remembers. Only the `finder` outlasts a step.

    Args:
        candidates: the node looks for constraints in these segments of the next models that it gathers.
        constraints: those that it has found in this step.
        unanimous: the present step, with the weights on which its first gathered models agree.
        outward: the present step, with the limit that these models set. It is empty unless the node calls `limit`.
    """

    finder: ConstraintFinder
    candidates: list[slice] = field(default_factory=list)
    constraints: list[Constraint] = field(default_factory=list)
    unanimous: dict[int, Unanimous] = field(default_factory=dict)
    outward: dict[int, OutwardLimit] = field(default_factory=dict)

    def begin_step(self, exchanged: slice, updated: Vector | None) -> None:
        """Chooses the candidates by the node's `updated` model, which is None if it may be stale."""
        self.candidates, self.constraints = self.finder.candidates(exchanged, updated), []

    def limit(
        self, step: int, models: Sequence[WireVector], own: WireVector, last: Vector, tensors: Sequence[slice], f: int
    ) -> None:
        """Makes `next_model` keep to the `OutwardLimit` of a step's first models."""
        from p2pnode.defence.stages.outward import OutwardLimit  # Other networks never load it.

        self.outward = {step: OutwardLimit(models, own, last, tensors, f)}


def sub_round[Mean](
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
    if step not in state.unanimous:
        state.unanimous = {step: Unanimous(models)}
    return rotated_trimmed_mean(models)


def next_model(state: State, step: int, agreed: Vector) -> Vector:
    """Returns the last sub-round's mean, with frozen and pruned weights restored, and clamped ones in their bounds."""
    if (unanimous := state.unanimous.pop(step, None)) is not None:
        agreed = unanimous.restored(agreed)
    model, state.constraints = projected(agreed, state.constraints), []
    # The limit comes last. Otherwise a liar could hide its push behind values that the projection removes.
    return state.outward.pop(step).applied(model, unanimous) if step in state.outward else model
