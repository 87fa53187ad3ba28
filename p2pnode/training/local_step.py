"""Does a node's arithmetic in a step of an asynchronous recipe. Real and simulated nodes both run this code.

In a step of `trimmed`, `LocalStep.train` returns the model after the node's own update, which the node broadcasts.
`mix` then aggregates the models that the node has gathered, once in each sub-round. `adopt` makes the last aggregate
the node's model. Recipes that exchange gradients also call `differentiate` and `descend`.

A result with NaN or infinity is reported and replaced by a harmless one, so that an honest node never sends it.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import cache, cached_property, partial
from itertools import pairwise
from typing import TYPE_CHECKING

import numpy as np
import torch
from torch import Tensor

from p2pnode.aggregation import aggregate_with_info, find
from p2pnode.aggregation.basis import Basis
from p2pnode.aggregation.fitting import measures_lengths, usable_rows
from p2pnode.aggregation.guide import Guide
from p2pnode.aggregation.registry import ROTATED
from p2pnode.aggregation.rules.rotated import trimmed_mean
from p2pnode.arrays.rounding import rounding_harm
from p2pnode.arrays.vectors import Vector, WireVector, from_wire
from p2pnode.config.recipe import Recipe, has_judges
from p2pnode.defence import trimmed
from p2pnode.defence.stages.constraints import ConstraintFinder, projected
from p2pnode.defence.stages.unanimous import Unanimous
from p2pnode.errors import NonFinite
from p2pnode.protocols.committee import Committee, honest_majority_quorum
from p2pnode.protocols.header import PeerId
from p2pnode.training.parameters.rotation import exchange_basis, model_basis
from p2pnode.training.short_wires import aggregate_in_pieces, has_pieces
from p2pnode.training.stepped_learner import SteppedLearner
from p2pnode.training.trainer import Trainer

if TYPE_CHECKING:
    from p2pnode.defence.stages.model_judge import ModelJudge

type Warn = Callable[[str, int, str], None]
"""The type of a function that reports discarded values. It takes their name, the step and the reason."""

type Mixer = Callable[
    [str, Sequence[WireVector], int, int | None, Tensor | None, Callable[[str], None], int, Basis | None],
    tuple[Vector, tuple[int, ...]],
]
"""The type of `aggregate_received`. The simulator wraps that function, so that its nodes share equal aggregates."""


class LocalStep:
    """Computes the vectors that one node proposes, and aggregates those that it gathers.

    The vectors that it returns are float32. For a model of d parameters in r slices, an exchanged one has ⌈d/r⌉ values.

    Args:
        f: The number of gathered vectors that may be Byzantine.
        steps: The number of steps of the whole run.

    Attributes:
        judge: It weighs the gathered models. It is None until `add_judge`, and under a rule without judges.
    """

    def __init__(
        self, trainer: Trainer | SteppedLearner, recipe: Recipe, f: int, steps: int, warn: Warn, mixer: Mixer
    ) -> None:
        self.trainer = trainer
        self._gradient_steps = recipe.gradient_steps(steps)
        self._updated: Vector | None = None
        """With several slices, this holds the whole model after the node's own update, until `adopt`."""
        self._mixer = mixer
        self._recipe = recipe
        self._f = f
        self._warn = warn
        self._next_step = 0
        """This is the step after the last adopted one. In any other step, the model may be stale."""
        self._resynchronised_step = -1
        self._checks_rounding = recipe.wire_dtype != "float32"
        self._exchange_basis = cache(partial(exchange_basis, self.basis, recipe)) if recipe.rotates else None
        self.judge: ModelJudge | None = None
        self._quorum = 0
        adds_noise = f > 0 and find(recipe.exchanges[-1].rule).rotates and recipe.exchanges[-1].what == "model"
        self._defence: trimmed.State | None = None
        if adds_noise:
            finder = ConstraintFinder(self.basis, _array(trainer.vector), f)
            self._defence = trimmed.State(finder)

    @cached_property
    def basis(self) -> Basis:
        """Returns the basis of the whole model, in which a rule that rotates aggregates."""
        return model_basis(self.trainer.module, self.trainer.exchanged, self._recipe)

    def add_judge(self, names: Sequence[str], me: PeerId, secret: bytes) -> None:
        """Begins to judge the members with these names, if the rule does that. The secret chooses the `Fold`."""
        if has_judges(committee := Committee(len(names), self._f), self._recipe.exchanges[0].rule):
            from p2pnode.defence.stages.model_judge import ModelJudge  # Other networks never load it.

            shapes = [one.shape for one in self.trainer.exchanged]
            self.judge = ModelJudge(shapes, names, me, self._f, self._recipe.local_steps, secret)
            self._quorum = committee.gather_quorum

    def basis_at(self, step: int, exchange: int) -> Basis | None:
        """Returns the basis in which an exchange of this step aggregates, or None if its rule does not rotate."""
        return None if self._exchange_basis is None else self._exchange_basis(step % self._recipe.slices, exchange)

    def train(self, step: int, *, copied: bool = True) -> Vector:
        """Begins a step, and returns the node's proposal for its first exchange. `Trainer.direction` has `copied`."""
        match self._recipe.exchanges[0].what:
            case "parameters":
                return _array(self.trainer.vector)
            case "gradient":
                return self._direction(step, None, copied=copied)
            case "model":
                return self._sliced(step, self._checked(step, self._finite(step, lambda: self._update(step))))

    def adopt(self, step: int, outcome: Vector) -> Vector:
        """Ends a step with the outcome of its last exchange, and returns the node's next model.

        With several slices, the outcome replaces only the step's slice. The rest keeps the node's own update.
        """
        if self._defence is not None:
            outcome = trimmed.next_model(self._defence, step, outcome)
        if self.judge is not None:
            self.judge.end_step()
        model, self._next_step = outcome, step + 1
        if self._recipe.slices > 1:
            # A Byzantine node may not have trained.
            model = _array(self.trainer.vector) if self._updated is None else self._updated
            model[self._recipe.slice_at(step, len(model))] = outcome
            self._updated = None
        if self._defence is not None:
            self._defence.finder.note_adopted(model)
        self.trainer.adopt(torch.from_numpy(model))
        return model

    def prefetch_gradient(self, step: int, announced: WireVector) -> None:
        """Computes this step's gradient early, at the model that the node announced in the previous step."""
        self._with_gradients.prefetch_gradient(step, self._announced_model(announced))

    def differentiate(self, step: int, model: Vector) -> Vector:
        """Returns the node's gradient, or its momentum, at a model on which the members have agreed."""
        return self._direction(step, torch.from_numpy(model))

    def descend(self, step: int, direction: Vector) -> Vector:
        """Returns the node's model after one step along a direction on which the members have agreed."""
        model = self._finite(step, lambda: self._with_gradients.descend(step, torch.from_numpy(direction)))
        return self._checked(step, model) if self._recipe.exchanges[-1].what == "model" else model

    def resynchronise(self, step: int, exchange: int, rows: Sequence[WireVector]) -> Vector:
        """Returns the median of the peers' vectors, which a node proposes if it is late or its model is stale."""
        self._resynchronised_step, self._updated = step, None
        own = self._exchanged_model(step).numpy()
        if self._recipe.exchanges[exchange].what == "gradient":
            own = np.zeros_like(own)
        median = median_of_peers(rows, self._f, own, self.basis_at(step, exchange))
        if (state := self._defence) is None:
            return median
        rows, exchanged = _filled(rows, self._f, own), self._exchanged(step)
        state.begin_step(exchanged, None)
        median = Unanimous(rows).restored(median)
        if self._recipe.exchanges[exchange].what != "model":
            return median
        return projected(median, state.finder.among(step, rows, exchanged, state.candidates))

    def mix(
        self, step: int, exchange: int, rows: Sequence[WireVector], own: int | None, members: Sequence[PeerId] = ()
    ) -> tuple[Vector, tuple[int, ...]]:
        """Returns the aggregate of the gathered vectors `rows`, and the indices of those that contribute to it.

        `own` is the index of the node's own vector. Without the `members` that have sent the rows, nobody is judged.
        """
        by_rule = partial(self._by_rule, step, exchange, own)
        if self._defence is None or self._recipe.exchanges[exchange].what != "model":
            return by_rule(rows)
        if own is not None and self._recipe.judges_work:
            last = cache(lambda: _array(self.trainer.vector))  # It may be a copy.
            if step not in self._defence.outward:
                self._defence.limit(step, rows, rows[own], last(), self.basis.tensors, self._f)
            if self.judge is not None and members:
                weights = self.judge.weights(step, members, rows, last())
                if (spare := len(rows) - self._quorum) > 0:
                    guide = Guide(weights, spare)
                    by_rule = partial(aggregate_guided, guide, self._f, self.basis_at(step, exchange), by_rule)
        return trimmed.sub_round(self._defence, step, self._exchanged(step), rows, by_rule)

    def _by_rule(
        self, step: int, exchange: int, own: int | None, rows: Sequence[WireVector]
    ) -> tuple[Vector, tuple[int, ...]]:
        """Applies the exchange's rule, separately to each part into which the trainer cuts a vector.

        Otherwise, the distances in a long part would hide false values in a short one.
        """
        rule, basis = self._recipe.exchanges[exchange].rule, self.basis_at(step, exchange)
        centre = None if own is None else self._centre(step, exchange, rows[own])

        def aggregate(
            part: Sequence[WireVector], centre: Tensor | None, basis: Basis | None
        ) -> tuple[Vector, tuple[int, ...]]:
            return self._mixer(rule, part, self._f, own, centre, partial(self._warn, "aggregate", step), step, basis)

        cuts = self.trainer.cuts
        if not cuts:
            return aggregate(rows, centre, basis)
        parts = list(zip(*(np.split(from_wire(row), cuts) for row in rows), strict=True))
        centres = [None] * len(parts) if centre is None else torch.tensor_split(centre, cuts)
        bases = [basis and basis.part(slice(*ends)) for ends in pairwise((0, *cuts, None))]
        vectors, kept = zip(*map(aggregate, parts, centres, bases), strict=True)
        return np.concatenate(vectors), tuple(sorted(set.intersection(*map(set, kept))))

    @property
    def _with_gradients(self) -> Trainer:
        assert not isinstance(self.trainer, SteppedLearner), "other learners refuse the recipes that need gradients"
        return self.trainer

    def _centre(self, step: int, exchange: int, proposal: WireVector) -> Tensor | None:
        """Returns the point from which the exchange's rule measures models, or None if it needs none.

        That point is the node's last model. If this model is stale, it is the node's proposal.
        """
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
        """Returns the updated model, and warns once if the wire dtype rounds the update away.

        To save time, it checks the rounding only in the steps 0, 1, 2, 4, 8 and so on.
        """
        if self._checks_rounding and step.bit_count() <= 1:
            harm = rounding_harm(_array(self.trainer.vector), updated, self._recipe.dtype)
            if harm is not None:
                self._checks_rounding = False
                self._warn("small updates", step, harm)
        if self._defence is not None:
            # After a restart, the node may repeat a saved proposal that has zeros which its checkpoint still lacks.
            self._defence.begin_step(self._exchanged(step), updated if step == self._next_step else None)
        return updated

    def _exchanged(self, step: int) -> slice:
        return self._recipe.slice_at(step, self.basis.length)

    def _update(self, step: int) -> Tensor:
        """Returns the model after the node's own update. In the last pass over several slices, there is no update."""
        if step < self._gradient_steps:
            return self.trainer.step(step)
        self.trainer.abandon_step()
        return self.trainer.vector

    def _sliced(self, step: int, model: Vector) -> Vector:
        """Returns the slice of a model that the step exchanges, as a copy, because `adopt` changes the model."""
        if self._recipe.slices == 1:
            return model
        self._updated = model
        return model[self._recipe.slice_at(step, len(model))].copy()

    def _announced_model(self, announced: WireVector) -> Tensor:
        """Returns the whole model that the node has just announced, even if it sent only a slice of it."""
        return torch.from_numpy(from_wire(announced) if self._updated is None else self._updated.copy())

    def _direction(self, step: int, at: Tensor | None, *, copied: bool = True) -> Vector:
        return self._finite(step, lambda: self._with_gradients.direction(step, at, copied=copied), torch.zeros_like)

    def _finite(
        self, step: int, compute: Callable[[], Tensor], fallback: Callable[[Tensor], Tensor] = lambda model: model
    ) -> Vector:
        """Returns the result of `compute`. If that is not finite, it warns and returns `fallback` of the model."""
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
    basis: Basis | None = None,
) -> tuple[Vector, tuple[int, ...]]:
    """Returns the aggregate of received vectors by a rule, and the indices of those that contribute to it.

    If the aggregate is not finite, it returns the node's own vector instead.

    Args:
        rows: The vectors in their wire dtype. Those in float32 are read in place, and others are converted.
        own: The index of the node's own row, or None if a crash has lost it. The median then replaces the rule, which
            may need that row.
        centre: The model at the start of the step. A rule that measures lengths gets the rows' differences from it.
        warn: It is called with the reason if the node falls back to its own vector.
        basis: The basis of the vectors if the rule rotates, and None otherwise.
    """
    if own is None:
        rule, f = _median_rule(len(rows), f, basis)
    if has_pieces(rule, rows) and (basis is not None) == find(rule).rotates:
        with suppress(NonFinite):  # The whole vectors then show what is wrong.
            return aggregate_in_pieces(rule, rows, f, basis), tuple(range(len(rows)))
    used = usable_rows(find(rule), len(rows), f, own or 0, seed)
    vectors = [torch.from_numpy(from_wire(rows[row])) for row in used]
    origin = centre if measures_lengths(find(rule)) else None
    if origin is not None:
        vectors, centre = [vector - origin for vector in vectors], torch.zeros_like(origin)
    try:
        result = aggregate_with_info(
            rule, vectors, f=f, own=used.index(own or 0), centre=centre, seed=seed, basis=basis
        )
    except NonFinite as error:  # more Byzantine vectors than the rule tolerates
        warn(str(error))
        return np.array(from_wire(rows[own or 0])), (own or 0,)
    vector = result.vector if origin is None else result.vector + origin
    return _array(vector), tuple(used[row] for row in result.kept)


def aggregate_guided(
    guide: Guide,
    f: int,
    basis: Basis | None,
    unguided: Callable[[Sequence[WireVector]], tuple[Vector, tuple[int, ...]]],
    rows: Sequence[WireVector],
) -> tuple[Vector, tuple[int, ...]]:
    """Returns the guided trimmed mean of received vectors, and all their indices. If it overflows, `unguided` acts."""
    order = np.argsort(-guide.weights, kind="stable")
    ordered, guide = [rows[row] for row in order], guide._replace(weights=guide.weights[order])
    try:
        if has_pieces(ROTATED, rows):
            vector = aggregate_in_pieces(ROTATED, ordered, f, basis, guide)
        else:
            vector = _array(trimmed_mean([torch.from_numpy(from_wire(row)) for row in ordered], f, basis, guide))
    except NonFinite:
        return unguided(rows)
    return vector, tuple(range(len(rows)))


def median_of_peers(rows: Sequence[WireVector], f: int, own: Vector, basis: Basis | None = None) -> Vector:
    """Returns the median of the peers' vectors, in the `basis` of a rule that rotates."""
    vectors = [*map(from_wire, _filled(rows, f, own))]
    rule, f = _median_rule(len(vectors), f, basis)
    return _array(aggregate_with_info(rule, [*map(torch.from_numpy, vectors)], f=f, basis=basis).vector)


def _filled(rows: Sequence[WireVector], f: int, own: Vector) -> list[WireVector]:
    """Fills the peers' vectors up to 2f+1 with copies of the node's own, so that f peers are no majority."""
    return [*rows, *[own] * (honest_majority_quorum(f) - len(rows))]


def _median_rule(rows: int, f: int, basis: Basis | None) -> tuple[str, int]:
    """Returns the rule and the f that give the median of so many rows.

    In a rotated basis, that is the trimmed mean of the one or two middle values. The plain median could leave the
    honest range of that basis.
    """
    return ("median", f) if basis is None else (ROTATED, max(f, (rows - 1) // 2))


def _array(vector: Tensor) -> Vector:
    array: Vector = vector.numpy()
    return np.ascontiguousarray(array)
