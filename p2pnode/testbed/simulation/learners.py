"""Learners of simulated nodes: small random vectors, or the real models of a task."""

from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from pathlib import Path
from random import Random
from typing import Any

import numpy as np
import torch

from p2pnode.aggregation import find
from p2pnode.aggregation.basis import ROTATED_MIN, Basis
from p2pnode.aggregation.guide import Guide
from p2pnode.arrays.vectors import Vector, WireVector
from p2pnode.config.recipe import Recipe, has_judges
from p2pnode.protocols.committee import Committee
from p2pnode.protocols.header import PeerId
from p2pnode.testbed.attacks.label_flipping import attackers_task
from p2pnode.testbed.attacks.vector_attacks import Shapes, shapes_of_models
from p2pnode.testbed.batches import smaller_batches
from p2pnode.testbed.harness.lockstep import seeded_secret
from p2pnode.testbed.simulation.scenario import Scenario
from p2pnode.training.batched_gradients import BatchedGradients
from p2pnode.training.differential_privacy.private_gradients import seeded_sums
from p2pnode.training.local_step import LocalStep, Mixer, aggregate_guided, aggregate_received, median_of_peers
from p2pnode.training.parameters.rotation import exchange_basis, slice_ends
from p2pnode.training.tasks.user_task import load_task
from p2pnode.training.trainer import Trainer
from p2pnode.training.trainer_class import trainer_class

LENGTH = 3
"""Elements of a random vector."""

ROTATED_LENGTH = ROTATED_MIN + LENGTH
"""With a rotation or a codec, a random vector has this many elements, so that most of them lie in blocks."""


@dataclass(frozen=True, slots=True)
class ComputeConfig:
    """Code, hardware and data for real models.

    Args:
        source: location of the user's own task; None for a task of the catalogue.
        workers: number of CPU threads that train in parallel.
    """

    source: str | None = None
    data_dir: Path | None = None
    device: str = "cpu"
    workers: int = 1


MIXTURES_MAX = 4
"""Number of aggregates in the cache. Nodes reach the same exchange at about the same time, so a few suffice."""


class SharedMixer:
    """Computes an aggregate once for all simulated nodes that gathered the same vectors.

    Nodes share the arrays of vectors and never write to them, so the same array means the same vector.
    """

    def __init__(self) -> None:
        self._cache: dict[Any, tuple[Sequence[WireVector], tuple[Vector, tuple[int, ...]]]] = {}

    def __call__(
        self,
        rule: str,
        rows: Sequence[WireVector],
        f: int,
        own: int | None,
        centre: torch.Tensor | None,
        warn: Callable[[str], None],
        seed: int = 0,
        basis: Basis | None = None,
    ) -> tuple[Vector, tuple[int, ...]]:
        if centre is not None or find(rule).wants_own:
            return aggregate_received(rule, rows, f, own, centre, warn, seed, basis)
        key = (rule, f, own is None, seed, basis, *map(id, rows))
        if key not in self._cache:
            failures: list[str] = []
            result = aggregate_received(rule, rows, f, own, None, failures.append, seed, basis)
            if failures:
                warn(failures[0])
                return result
            self._cache[key] = (rows, result)  # keeps the rows alive, so that their ids stay unique
            while len(self._cache) > MIXTURES_MAX:
                del self._cache[next(iter(self._cache))]
        return self._cache[key][1]


class RandomLearner:
    """Draws a random vector for each step: from a cube, or from its corners, the worst case for averaging.

    With r slices it draws a whole model, of 3r−1 elements, so that the last two slices overlap. Element i lies in
    [i, i+1], so that an aggregate of different elements is noticed. Under a rule that rotates, the model is longer, and
    all this holds for its coordinates in the rule's basis.

    If the rule has judges and the network `is_attacked`, it weighs the vectors at random. So the invariants are checked
    for whatever a judge may decide.
    """

    shapes: Shapes = ()

    def __init__(
        self,
        seed: int,
        process: int,
        recipe: Recipe,
        committee: Committee,
        steps: int,
        aggregate: Mixer,
        *,
        is_attacked: bool = False,
    ) -> None:
        self._recipe = recipe
        self._f = committee.f
        is_judged = is_attacked and has_judges(committee, recipe.exchanges[0].rule)
        self._unguided_max = committee.gather_quorum if is_judged else committee.n
        self._verdicts = Random(f"{seed} judge {process}")
        self._gradient_steps = recipe.gradient_steps(steps)
        self._aggregate = aggregate
        self._random = Random(f"{seed} learner {process}")
        self._corners = Random(f"{seed} learner").random() < 0.5
        sliced = recipe.slices > 1
        size = (ROTATED_LENGTH if recipe.rotates or recipe.codec else LENGTH) * recipe.slices - sliced
        self.length = recipe.slice_length(size)
        self.basis = Basis((size,), slice_ends(recipe, size))
        self._places = np.arange(size, dtype=np.float32) * sliced
        self._model = self.basis.restore(self._places)
        self._centre = torch.zeros(self.length, device="cpu")

    def train(self, step: int) -> Vector:
        if step < self._gradient_steps:
            draw = self._random.choice if self._corners else lambda ends: self._random.uniform(*ends)
            offsets = np.array([draw((0.0, 1.0)) for _ in self._places], np.float32)
            self._model = self.basis.restore(offsets + self._places)
        return self._model[self._recipe.slice_at(step, len(self._model))].copy()

    def prefetch_gradient(self, step: int, announced: WireVector) -> None:
        pass

    def differentiate(self, step: int, model: Vector) -> Vector:
        return self.train(step) - model

    def descend(self, step: int, direction: Vector) -> Vector:
        return self.train(step) - direction

    def mix(
        self, step: int, exchange: int, rows: Sequence[WireVector], own: int | None, members: Sequence[PeerId] = ()
    ) -> tuple[Vector, tuple[int, ...]]:
        rule, basis = self._recipe.exchanges[exchange].rule, exchange_basis(self.basis, self._recipe, step, exchange)

        def by_rule(rows: Sequence[WireVector]) -> tuple[Vector, tuple[int, ...]]:
            return self._aggregate(rule, rows, self._f, own, self._centre, lambda _: None, step, basis)

        if own is None or (spare := len(rows) - self._unguided_max) <= 0:
            return by_rule(rows)
        weights = np.array([self._verdicts.random() ** 8 for _ in rows])  # One of them often has nearly all.
        return aggregate_guided(
            Guide((weights / weights.sum()).astype(np.float32), spare), self._f, basis, by_rule, rows
        )

    def resynchronise(self, step: int, exchange: int, rows: Sequence[WireVector]) -> Vector:
        own = self._model[self._recipe.slice_at(step, len(self._model))]
        return median_of_peers(rows, self._f, own, exchange_basis(self.basis, self._recipe, step, exchange))

    def adopt(self, step: int, vector: Vector) -> Vector:
        if self._recipe.slices == 1:
            return vector
        self._model = self._model.copy()
        self._model[self._recipe.slice_at(step, len(self._model))] = vector
        return self._model

    def state(self) -> Vector:
        return self._model

    def restore(self, state: Vector) -> None:
        self._model = state


class SharedTraining:
    """Trains the models of all nodes of a run. It computes all requested gradients as soon as the first is needed.

    Args:
        scenario: must have `train`.
        f: the Byzantine vectors that the rule tolerates.

    Attributes:
        smaller_batches: the batch of each node that has fewer samples than the settings' batch, by the node's name.
    """

    def __init__(self, scenario: Scenario, seed: int, f: int, aggregate: Mixer, config: ComputeConfig) -> None:
        assert scenario.train is not None
        self._settings = settings = scenario.train
        self._recipe, nodes = scenario.recipe, scenario.nodes
        self._seed = seed
        self._f = f
        self._aggregate = aggregate
        self._device = config.device
        self._task = load_task(config.source or settings.task, config.data_dir)
        self._requested: dict[Trainer, int] = {}
        self._at: dict[Trainer, torch.Tensor] = {}
        self.cohort = BatchedGradients(self._task, config.device, config.workers, trainer_class(self._recipe))
        self._parts = [self._task.part(node, nodes, seed, settings.alpha) for node in range(nodes)]
        samples = {f"node{node}": len(part) for node, part in enumerate(self._parts)}
        self.smaller_batches = smaller_batches(settings.local_batch, samples, is_default=scenario.fits_batch)

    def trainer(self, node: int, attacks: Collection[str] = (), twin: Trainer | None = None) -> Trainer:
        """A node's trainer, as in a real node. Attacks may poison its data, and drop its noise."""
        indices, settings = self._parts[node], self._settings
        if batch := self.smaller_batches.get(f"node{node}"):
            settings = settings.model_copy(update={"local_batch": batch})
        task = attackers_task(self._task, attacks)
        private = seeded_sums(settings, self._recipe, len(indices), self._seed, node)
        make = trainer_class(self._recipe)
        return make(task, indices, self._seed, node, settings, self._recipe, self._device, private=private, twin=twin)

    def learner(self, node: int, attacks: Collection[str] = (), twin: Trainer | None = None) -> SimulatedTrainer:
        steps = self._settings.steps
        trainer = self.trainer(node, attacks, twin)
        learner = SimulatedTrainer(self, trainer, self._recipe, self._f, steps, self._aggregate)
        learner.add_judge([*map(str, range(len(self._parts)))], PeerId(node), seeded_secret(self._seed, node))
        return learner

    def ask(self, trainer: Trainer, step: int, at: torch.Tensor | None = None) -> None:
        """Request the gradient of a step, at a model `at` or at the trainer's model when the batch is computed."""
        self.forget(trainer)
        self._requested[trainer] = step
        if at is not None:
            self._at[trainer] = at

    def forget(self, trainer: Trainer) -> None:
        """Cancel a trainer's request."""
        self._requested.pop(trainer, None)
        self._at.pop(trainer, None)

    def teach(self, trainer: Trainer) -> None:
        """Compute all requested gradients, if this trainer's is among them."""
        if trainer in self._requested:
            requested, self._requested, at, self._at = self._requested, {}, self._at, {}
            self.cohort.supply(list(requested.items()), at)


class SimulatedTrainer(LocalStep):
    """Trains one node's model, as a real node does."""

    trainer: Trainer

    def __init__(
        self, training: SharedTraining, trainer: Trainer, recipe: Recipe, f: int, steps: int, aggregate: Mixer
    ) -> None:
        super().__init__(trainer, recipe, f, steps, _ignore_warning, aggregate)
        self._training = training
        # Batched computation covers one gradient, at the model that the node has when it requests it.
        self._batched = recipe.local_steps == 1 and recipe.exchanges[0].what != "parameters"
        self._prefetched_step = -1
        self.length = recipe.slice_length(trainer.vector.numel())
        self.shapes = shapes_of_models(trainer.exchanged, recipe)

    def ask(self, step: int) -> None:
        """Request the gradient that `train` will need for this step."""
        if self._batched and step < self._gradient_steps and step != self._prefetched_step:
            self._training.ask(self.trainer, step)

    def prefetch_gradient(self, step: int, announced: WireVector) -> None:
        self._prefetched_step = step
        self._training.ask(self.trainer, step, self._announced_model(announced))

    def train(self, step: int, *, copied: bool = True) -> Vector:
        self._training.teach(self.trainer)
        return super().train(step, copied=copied)

    def resynchronise(self, step: int, exchange: int, rows: Sequence[WireVector]) -> Vector:
        self._training.forget(self.trainer)
        return super().resynchronise(step, exchange, rows)

    def state(self) -> dict[str, torch.Tensor]:
        return self.trainer.state()

    def restore(self, state: dict[str, torch.Tensor]) -> None:
        self._prefetched_step = -1
        self._training.forget(self.trainer)
        self.trainer.restore(state)


def _ignore_warning(what: str, step: int, why: str) -> None:
    """Simulated nodes have no log."""
