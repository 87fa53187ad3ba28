"""Simulates unlike sites with noisy quadratic losses. The model jumps over many steps at the cost of one."""

import math
import random
from dataclasses import dataclass

import numpy as np

from p2pnode.monitoring.members.measures import Numbers

LENGTH = 1024

FAULTS = {"high rate": (8, 30, 100), "low rate": (0.1, 0.01), "sign": (-1, -3), "idle": (0,), "labels": (1,)}
"""The factors by which each fault may multiply a site's updates. With wrong labels, the site has another optimum."""

_WEIGHT_MAX = 1e6
"""A model that diverges stays within this bound."""


@dataclass(frozen=True, slots=True)
class QuadraticPlan:
    """A network, and the fault that its last site may get.

    Args:
        unlike: The distance of a site's optimum from the common one, over that of the initial model.
        noise: The size of a batch's noise, on the same scale.
        clips: Whether the rule clips each update to twice the median length. Otherwise it takes the plain mean.
        decays: Whether the learning rates fall to zero.
    """

    seed: int
    sites: int
    steps: int
    unlike: float
    noise: float
    clips: bool
    decays: bool
    fault: str
    factor: float


def draw_plan(seed: int) -> QuadraticPlan:
    draw, fault = random.Random(seed), [*FAULTS][seed % len(FAULTS)]
    return QuadraticPlan(
        seed,
        sites=draw.randint(3, 7),
        steps=round(200 * 500 ** draw.random()),
        unlike=draw.choice([0.1, 0.3, 0.6]),
        noise=draw.choice([0.1, 0.3, 1.0]),
        clips=draw.random() < 0.5,
        decays=draw.random() < 0.3,
        fault=fault,
        factor=draw.choice(FAULTS[fault]),
    )


class QuadraticSites:
    """The sites and their common model. The curvatures span three decades, so some weights are learned late.

    Args:
        begins: The first step with the fault, or None.
    """

    def __init__(self, plan: QuadraticPlan, begins: int | None) -> None:
        self._plan, self._begins = plan, math.inf if begins is None else begins
        self._random = draw = np.random.default_rng(plan.seed)
        self._curvature = 10 ** draw.uniform(-3, 0, LENGTH)
        self._optima = draw.normal(size=LENGTH) + plan.unlike * draw.normal(size=(plan.sites, LENGTH))
        self._wrong_optima = np.vstack([self._optima[:-1], draw.permutation(self._optima[-1])])
        self._rates = 0.1 * 1.5 ** draw.uniform(-1, 1, plan.sites)
        self._noise = plan.noise * 1.4 ** draw.uniform(-1, 1, (plan.sites, 1)) * np.sqrt(self._curvature)
        self._model, self._step = np.zeros(LENGTH), 0
        self._train()

    def losses(self) -> Numbers:
        """Returns each site's loss on its right labels. A tenth of the initial loss cannot be learned."""
        return np.asarray(((self._optima - self._model) ** 2 + 0.1) @ self._curvature / self._curvature.sum())

    def advance(self, step: int) -> None:
        """Takes the steps before this one, and sets `updates` to its own. The rule's weights stay as they are."""
        if self._step < self._begins < step:
            self.advance(int(self._begins))
        if (steps := step - self._step) <= 0:
            return
        lengths = np.linalg.norm(self.updates, axis=1).clip(1e-30)
        weights = np.minimum(1, 2 * np.median(lengths) / lengths) if self._plan.clips else np.ones(len(lengths))
        weights /= len(weights)
        left = 1 - (weights @ self._present_rates) * self._curvature
        with np.errstate(all="ignore"):
            power = (left**steps).clip(-_WEIGHT_MAX, _WEIGHT_MAX)
            drifts = np.where(left == 1, steps, (1 - power) / (1 - left))
            noises = np.where(abs(left) == 1, steps, (1 - power**2) / (1 - left**2))
        move = drifts * (weights @ self._drift) + np.sqrt(noises) * (weights @ (self.updates - self._drift))
        self._model, self._step = (self._model + move).clip(-_WEIGHT_MAX, _WEIGHT_MAX), step
        self._train()

    def _train(self) -> None:
        plan, is_faulty = self._plan, self._step >= self._begins
        self._present_rates = self._rates * (1 - plan.decays * self._step / plan.steps)
        self._present_rates[-1] *= plan.factor if is_faulty else 1
        optima = self._wrong_optima if is_faulty and plan.fault == "labels" else self._optima
        rates = self._present_rates[:, None]
        self._drift = rates * self._curvature * (optima - self._model)
        self.updates: Numbers = self._drift + rates * self._noise * self._random.normal(size=optima.shape)
