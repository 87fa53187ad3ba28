"""The formulas by which a private run's steps, rate and batch follow from its noise.

With T gradients of all N samples, a site's noise multiplier is √T/μ; see `gaussian_mu`. So the mean of all gradients of
the run has noise of 1/(μN) clipping norms in each coordinate, whatever T is. `noise` here always means that figure, for
the network's aggregate.

A stride is a step size times the clipping norm. If the strides of a run add up to a path L, each weight ends with noise
of about L·noise. A model tolerates only so much, which gives L. The run walks it in few strides, and its rate falls
linearly to zero, so that the last model averages the noise of the earlier ones.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass

GRADIENTS_MIN = 20
"""More cost no accuracy, and fewer follow the loss badly."""

COOLDOWN = 1.0
"""The `lr_cooldown` that a `PrivateSteps` assumes. The mean stride is then half of the first."""

_MULTIPLIER = 2.0
"""A Poisson sample with this noise multiplier needs about 7 % more noise than all samples do."""

_ONE_DRAW = 0.7
"""The share of ε that a single draw of a sample may take. It is fitted to the accountant."""

_USUAL_GRADIENT = 0.18
"""The length of the mean of a skewed site's clipped gradients, in clipping norms. It is measured."""


@dataclass(frozen=True, slots=True)
class Tolerance:
    """What a kind of model stands. These figures are measured.

    Args:
        weight_noise: the deviation that each weight may have at the end.
        stride: the longest that is stable.
        clip: the norm to which the gradient of a sample is clipped.
        gradients: of a run, beyond which it gains little.
        batch: the largest that is worth its time.
    """

    weight_noise: float
    stride: float
    clip: float
    gradients: int
    batch: int


@dataclass(frozen=True, slots=True)
class PrivateSteps:
    """The gradient steps of a run, and the length of the first in clipped gradients times the clipping norm."""

    gradients: int
    stride: float


def gaussian_mu(epsilon: float, delta: float, spent: float = 0.0) -> float:
    """The μ of Gaussian differential privacy that just keeps (ε, δ): one sum may have the noise multiplier 1/μ.

    Args:
        spent: an ε below `epsilon` that earlier runs have used. The squares of their μ add up.
    """

    def tail(x: float) -> float:
        return math.erfc(x / math.sqrt(2)) / 2

    low, high, factor = 0.0, 100.0, math.exp(min(epsilon, 700))
    for _ in range(60):
        mu = (low + high) / 2
        keeps = tail(epsilon / mu - mu / 2) - factor * tail(epsilon / mu + mu / 2) <= delta
        low, high = (mu, high) if keeps else (low, mu)
    return math.sqrt(high**2 - gaussian_mu(spent, delta) ** 2) if spent else high


def own_noise(mu: float, samples: Sequence[int], batch: int) -> float:
    """The noise if each site adds its own. A site with fewer samples than `batch` pads it, and counts less."""
    return math.hypot(*(1 / max(own, batch) for own in samples)) / (mu * len(samples) * filled(samples, batch))


def shared_noise(mu: float, samples: Sequence[int], hidden: int) -> float:
    """The noise if each site adds a share, and `hidden` of these make a curator's. Sites count by their samples."""
    return math.sqrt(len(samples) / hidden) / (mu * sum(samples))


def shared_multiplier(mu: float, epsilon: float, delta: float, rate: float, gradients: int) -> float:
    """σ for so many Poisson samples, by the central limit theorem of arXiv 1911.11607, and never above that for all.

    That theorem fails at a small rate, where one draw of a sample could exceed the budget. So σ must also hide that.
    It is an estimate: each site's accountant then finds the rate that really keeps its budget.
    """
    of_many = 1 / math.sqrt(math.log1p(mu**2 / (rate**2 * gradients)))
    of_one = 1 / gaussian_mu(math.log1p(math.expm1(_ONE_DRAW * epsilon) / rate), delta / (rate * gradients))
    return min(max(of_many, of_one), math.sqrt(gradients) / mu)


def shared_clip(batch: int) -> float:
    """The bound of a site's mean gradient, in clipping norms. A longer one gains little, and helps an attacker."""
    return min(1.0, math.hypot(_USUAL_GRADIENT, batch**-0.5))


def filled(samples: Sequence[int], batch: int) -> float:
    """The share of the sites' batches that is no padding. The mean gradient is shorter by this factor."""
    return sum(min(1.0, own / batch) for own in samples) / len(samples)


def pace(noise: float, model: Tolerance, gradients: int | None = None) -> PrivateSteps:
    """The fewest stable steps that walk as far as the noise allows, or so many steps."""
    doubled_path = 2 * model.weight_noise / noise
    if gradients is None:
        gradients = min(model.gradients, max(GRADIENTS_MIN, math.ceil(doubled_path / model.stride)))
    return PrivateSteps(gradients, min(model.stride, doubled_path / gradients))


def sampled_batch(mu: float, samples: int, gradients: int) -> int:
    """The least batch that is nearly as good as all samples."""
    return min(samples, math.ceil(samples * _MULTIPLIER * mu / math.sqrt(gradients)))


def of_task(parameters: int, step_size: float, gradients: int, batch: int) -> Tolerance:
    """Of a neural network that trains well without noise by this step size, so many gradients and this batch.

    Clipped gradients are short, so its steps may be much longer. A small step size, as for fine-tuning, limits them.
    """
    size = parameters**0.25
    return Tolerance(min(0.2, 1.7 / size), min(4.0, size / 2, 40 * step_size), 1.0, gradients, 8 * batch)


def of_table(columns: int, noise: float, *, classes: bool, hidden: bool) -> Tolerance:
    """Of a linear model or an MLP on so many scaled columns.

    A row has about the length √(columns + 1), and its gradient is a multiple of that. Clipping it more makes risks too
    extreme, and clipping it less adds noise. So the norm grows as the noise falls.
    """
    length = math.sqrt(columns + 1)
    clip = length * min(1.2, max(0.6, 0.6 + 0.2 * math.log(0.015 / noise)))
    if hidden:
        return Tolerance(0.12, 3.0, clip, 400, 512) if classes else Tolerance(0.06, 1.5, clip, 400, 512)
    return Tolerance(0.14, 2.0, clip, 200, 2048) if classes else Tolerance(0.1, 0.3, clip, 200, 2048)
