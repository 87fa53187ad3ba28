"""What a trial measures, in the same way on every engine of an experiment."""

import math
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from statistics import fmean

import torch
from torch import Tensor

from p2pnode.arrays.vectors import Vector
from p2pnode.protocols.header import PeerId
from p2pnode.testbed.simulation.invariants import diameter
from p2pnode.training.evaluation.scoring import Evaluation


@dataclass(frozen=True)
class Outcome:
    """The result of a trial. `dataclasses.asdict` makes it ready for JSON.

    Attributes:
        accuracies: the `metric` of each honest node's last model on the whole test set, by node name. It is NaN if the
            task has no metric.
        mean, worst: their mean and the lowest one.
        honest_diameter: largest ‖x_i − x_j‖₂ of honest nodes' last models.
        curve: (steps taken, mean, lowest) of the metric at the honest nodes that committed a model at that step. It is
            empty if the task has no metric.
        seconds: wall-clock time, including evaluation.
        violations: the broken guarantee that ended the run; None if all held.
        backdoor_success: its rate at the most affected honest node; None without that attack.
        metric: the name of the task's first metric, such as `accuracy`; None if it has none.
        loss: the mean test loss of the honest nodes' last models.
        reached: the share of the honest nodes' aggregations that had an attacker's vector, on average over the
            attackers. It is None without an attacker or an aggregation.
        loss_curve, diameter_curve: (steps taken, value) of the `loss` and the `honest_diameter` during the run.
    """

    accuracies: dict[str, float]
    mean: float
    worst: float
    honest_diameter: float
    curve: list[tuple[int, float, float]]
    seconds: float
    deliveries: int
    violations: str | None
    backdoor_success: float | None = None
    metric: str | None = None
    loss: float | None = None
    reached: float | None = None
    loss_curve: list[tuple[int, float]] = field(default_factory=list)
    diameter_curve: list[tuple[int, float]] = field(default_factory=list)


def share_reached(counts: Iterable[tuple[int, int]]) -> float | None:
    """Returns `Outcome.reached`. Each attacker has a pair: the aggregations that had its vector, and all of them."""
    shares = [aggregated / exchanges for aggregated, exchanges in counts if exchanges]
    return fmean(shares) if shares else None


class Arrivals:
    """Counts the aggregations of honest nodes, and those that each member's vector reached, as real nodes do."""

    def __init__(self) -> None:
        self._exchanges = 0
        self._aggregated = Counter[PeerId]()

    def count(self, origins: Iterable[PeerId]) -> None:
        """Records that an honest node has aggregated the vectors of these members."""
        self._exchanges += 1
        self._aggregated.update(origins)

    def share_of(self, attackers: Collection[PeerId]) -> float | None:
        """Returns `Outcome.reached` for these members."""
        return share_reached((self._aggregated[one], self._exchanges) for one in attackers)


Evaluate = Callable[[Sequence[Tensor], int | None], Sequence[Evaluation]]
"""(models, the most test samples or None for all) → the evaluation of each model."""


class Measurements:
    """Evaluates the honest models during a trial and at its end.

    Args:
        honest: the number of honest nodes.
        every: the steps between two points of the curves, or 0 for no curves.
        samples: the test samples for each point, or None for all.
    """

    def __init__(self, evaluate: Evaluate, honest: int, every: int, samples: int | None) -> None:
        self._evaluate, self._honest, self._every, self._samples = evaluate, honest, every, samples
        self._models: dict[int, dict[PeerId, Vector]] = {}
        self._scores: list[tuple[int, float, float]] = []
        self._losses: list[tuple[int, float]] = []
        self._diameters: list[tuple[int, float]] = []

    def adopted(self, member: PeerId, steps: int, model: Vector) -> None:
        """Records the model that an honest node has after so many steps."""
        if self._every and steps % self._every == 0:
            self._models.setdefault(steps, {})[member] = model
            if len(self._models[steps]) == self._honest:  # A node that an earlier point lacks has skipped it.
                self._measure(steps)

    def outcome(self, models: Mapping[PeerId, Tensor]) -> Outcome:
        """Returns all that follows from the honest nodes' last models. The engine fills in the other fields.

        Raises:
            ConfigError: if the user's metric fails. A task may have none.
        """
        self._measure(max(self._models, default=0))
        evaluations = self._evaluate(list(models.values()), None)
        for one in evaluations:
            if one.error is not None and one.error.code != "metric.missing":
                raise one.error
        return Outcome(
            {f"node{member}": one.accuracy for member, one in zip(models, evaluations, strict=True)},
            *_mean_and_lowest(evaluations),
            honest_diameter=diameter([model.numpy() for model in models.values()]),
            curve=self._scores,
            seconds=0.0,
            deliveries=0,
            violations=None,
            metric=next(iter(evaluations[0].metrics), None),
            loss=_mean_loss(evaluations),
            loss_curve=self._losses,
            diameter_curve=self._diameters,
        )

    def _measure(self, until: int) -> None:
        for steps in sorted(steps for steps in self._models if steps <= until):
            models = [model for _, model in sorted(self._models.pop(steps).items())]
            evaluations = self._evaluate([*map(torch.from_numpy, models)], self._samples)
            mean, lowest = _mean_and_lowest(evaluations)
            if math.isfinite(mean):
                self._scores.append((steps, mean, lowest))
            self._losses.append((steps, _mean_loss(evaluations)))
            self._diameters.append((steps, diameter(models)))


def _mean_and_lowest(evaluations: Sequence[Evaluation]) -> tuple[float, float]:
    scores = [one.accuracy for one in evaluations]
    return fmean(scores), min(scores)


def _mean_loss(evaluations: Sequence[Evaluation]) -> float:
    return sum(one.loss for one in evaluations) / len(evaluations)
