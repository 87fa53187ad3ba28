"""A node's local work in a step: gradients, descent and aggregation. Non-finite results are replaced by harmless ones.

Real and simulated nodes both run this code.
"""

from collections.abc import Callable, Sequence
from typing import TypeAlias

import numpy as np
import torch
from torch import Tensor

from p2pnode.aggregation import aggregate_with_info, find
from p2pnode.aggregation.fitting import measures_lengths, usable_rows
from p2pnode.arrays.rounding import rounding_harm
from p2pnode.arrays.vectors import Vector, WireVector, from_wire
from p2pnode.config.recipe import Recipe
from p2pnode.errors import NonFinite
from p2pnode.protocols.committee import honest_majority_quorum
from p2pnode.training.stepped_learner import SteppedLearner
from p2pnode.training.trainer import Trainer

Warn: TypeAlias = Callable[[str, int, str], None]
"""Reports discarded values: (what was discarded, step, reason)."""

Mixer: TypeAlias = Callable[
    [str, Sequence[WireVector], int, int | None, Tensor | None, Callable[[str], None], int],
    tuple[Vector, tuple[int, ...]],
]
"""`aggregate_received`, or an equivalent."""


class LocalStep:
    """Computes what a recipe needs from one node between its messages.

    Vectors are new, float32, and as long as those that the nodes exchange: (d,), or (⌈d/r⌉,) with r slices.

    Args:
        steps: of the whole run.
    """

    def __init__(
        self, trainer: Trainer | SteppedLearner, recipe: Recipe, f: int, steps: int, warn: Warn, mixer: Mixer
    ) -> None:
        self.trainer = trainer
        self._gradient_steps = recipe.gradient_steps(steps)
        self._updated: Vector | None = None
        """With several slices, the whole model after the node's own update, until `adopt`."""
        self._mixer = mixer
        self._recipe = recipe
        self._f = f
        self._warn = warn
        self._next_step = 0
        """The step after the last adopted one. In any other, the model may be stale."""
        self._resynchronised_step = -1
        self._checks_rounding = recipe.wire_dtype != "float32"

    def train(self, step: int) -> Vector:
        """The vector of the step's first exchange."""
        match self._recipe.exchanges[0].what:
            case "parameters":
                return _array(self.trainer.vector)
            case "gradient":
                return self._direction(step, None)
            case "model":
                return self._sliced(step, self._checked(step, self._finite(step, lambda: self._update(step))))

    def adopt(self, step: int, outcome: Vector) -> Vector:
        """End the step. Returns the node's next model: the outcome, or its own update with the outcome in its slice."""
        model, self._next_step = outcome, step + 1
        if self._recipe.slices > 1:
            # A Byzantine node may not have trained.
            model = _array(self.trainer.vector) if self._updated is None else self._updated
            model[self._recipe.slice_at(step, len(model))] = outcome
            self._updated = None
        self.trainer.adopt(torch.from_numpy(model))
        return model

    def prefetch_gradient(self, step: int, announced: WireVector) -> None:
        """Compute the gradient of this step's batch at the model announced in the previous step."""
        self._with_gradients.prefetch_gradient(step, self._announced_model(announced))

    def differentiate(self, step: int, model: Vector) -> Vector:
        """The gradient at an agreed model."""
        return self._direction(step, torch.from_numpy(model))

    def descend(self, step: int, direction: Vector) -> Vector:
        """The model after a step along an agreed direction."""
        model = self._finite(step, lambda: self._with_gradients.descend(step, torch.from_numpy(direction)))
        return self._checked(step, model) if self._recipe.exchanges[-1].what == "model" else model

    def resynchronise(self, step: int, exchange: int, rows: Sequence[WireVector]) -> Vector:
        """The proposal of a node whose model is stale; see `median_of_peers`."""
        self._resynchronised_step, self._updated = step, None
        own = self._exchanged_model(step).numpy()
        if self._recipe.exchanges[exchange].what == "gradient":
            own = np.zeros_like(own)
        return median_of_peers(rows, self._f, own)

    def mix(
        self, step: int, exchange: int, rows: Sequence[WireVector], own: int | None
    ) -> tuple[Vector, tuple[int, ...]]:
        """The aggregate of an exchange, and the indices of the rows in it; see `aggregate_received`.

        Parts of a vector that the trainer cuts are aggregated apart: else a long one would hide lies in a short one.
        """
        rule = self._recipe.exchanges[exchange].rule
        centre = None if own is None else self._centre(step, exchange, rows[own])

        def aggregate(part: Sequence[WireVector], centre: Tensor | None) -> tuple[Vector, tuple[int, ...]]:
            return self._mixer(rule, part, self._f, own, centre, lambda why: self._warn("aggregate", step, why), step)

        cuts = self.trainer.cuts
        if not cuts:
            return aggregate(rows, centre)
        parts = list(zip(*(np.split(from_wire(row), cuts) for row in rows), strict=True))
        centres = [None] * len(parts) if centre is None else torch.tensor_split(centre, cuts)
        vectors, kept = zip(*map(aggregate, parts, centres), strict=True)
        return np.concatenate(vectors), tuple(sorted(set.intersection(*map(set, kept))))

    @property
    def _with_gradients(self) -> Trainer:
        assert not isinstance(self.trainer, SteppedLearner), "other learners refuse the recipes that need gradients"
        return self.trainer

    def _centre(self, step: int, exchange: int, proposal: WireVector) -> Tensor | None:
        """Where the rule measures models from, if it does: the last model, or the node's proposal if that is stale."""
        rule, what = find(self._recipe.exchanges[exchange].rule), self._recipe.exchanges[exchange].what
        if what == "gradient" or not ("centre" in rule.arguments or measures_lengths(rule)):
            return None
        if step == self._resynchronised_step or (step != self._next_step and not rule.wants_centre):
            return torch.from_numpy(from_wire(proposal))
        return self._exchanged_model(step)

    def _exchanged_model(self, step: int) -> Tensor:
        model = self.trainer.vector
        return model[self._recipe.slice_at(step, len(model))]

    def _checked(self, step: int, updated: Vector) -> Vector:
        """The updated model. Warns once if the wire rounds the update away; it looks in steps 0, 1, 2, 4, 8, …"""
        if self._checks_rounding and step.bit_count() <= 1:
            harm = rounding_harm(_array(self.trainer.vector), updated, self._recipe.dtype)
            if harm is not None:
                self._checks_rounding = False
                self._warn("small updates", step, harm)
        return updated

    def _update(self, step: int) -> Tensor:
        """The model after the node's own update: θ itself in the last steps, which take no gradient."""
        if step < self._gradient_steps:
            return self.trainer.step(step)
        self.trainer.abandon_step()
        return self.trainer.vector

    def _sliced(self, step: int, model: Vector) -> Vector:
        """The slice of a model that the step exchanges. It is a copy, because `adopt` changes the model."""
        if self._recipe.slices == 1:
            return model
        self._updated = model
        return model[self._recipe.slice_at(step, len(model))].copy()

    def _announced_model(self, announced: WireVector) -> Tensor:
        """The model of which the node just announced all or a slice."""
        return torch.from_numpy(from_wire(announced) if self._updated is None else self._updated.copy())

    def _direction(self, step: int, at: Tensor | None) -> Vector:
        return self._finite(step, lambda: self._with_gradients.direction(step, at), torch.zeros_like)

    def _finite(
        self, step: int, compute: Callable[[], Tensor], fallback: Callable[[Tensor], Tensor] = lambda model: model
    ) -> Vector:
        """The computed vector, or a fallback from the model if it is not finite."""
        try:
            return _array(compute())
        except NonFinite as error:
            self._warn("update", step, str(error))
            return _array(fallback(self.trainer.vector))


def aggregate_received(
    rule: str,
    rows: Sequence[WireVector],
    f: int,
    own: int | None,
    centre: Tensor | None,
    warn: Callable[[str], None],
    seed: int = 0,
) -> tuple[Vector, tuple[int, ...]]:
    """Aggregate by a rule, and return the indices of the rows that have a part in it. Falls back to the node's own
    vector if the aggregate is not finite.

    Args:
        rows: the announced vectors, (d,) each. float32 is read in place, other dtypes are widened.
        own: index of the node's own row. None if a crash lost it: then the median is used, as the rule may need that
            row.
        centre: the model at the start of the round, for rules that need it. Rules that measure lengths get the
            differences from it.
        warn: called with the reason for a fallback.
    """
    rule = "median" if own is None else rule
    used = usable_rows(find(rule), len(rows), f, own or 0, seed)
    vectors = [torch.from_numpy(from_wire(rows[row])) for row in used]
    origin = centre if measures_lengths(find(rule)) else None
    if origin is not None:
        vectors, centre = [vector - origin for vector in vectors], torch.zeros_like(origin)
    try:
        result = aggregate_with_info(rule, vectors, f=f, own=used.index(own or 0), centre=centre, seed=seed)
    except NonFinite as error:  # more Byzantine vectors than the rule tolerates
        warn(str(error))
        return np.array(from_wire(rows[own or 0])), (own or 0,)
    vector = result.vector if origin is None else result.vector + origin
    return _array(vector), tuple(used[row] for row in result.kept)


def median_of_peers(rows: Sequence[WireVector], f: int, own: Vector) -> Vector:
    """The median of peers' vectors, filled up to 2f+1 with the node's own, so that f of them cannot decide it."""
    vectors = [*map(from_wire, rows), *[own] * (honest_majority_quorum(f) - len(rows))]
    return _array(aggregate_with_info("median", [torch.from_numpy(vector) for vector in vectors], f=f).vector)


def _array(vector: Tensor) -> Vector:
    array: Vector = vector.numpy()
    return np.ascontiguousarray(array)
