"""Computes what noisy sums over random samples reveal: (ε, δ)-differential privacy.

Each sum adds Gaussian noise to a Poisson sample: every example takes part with the same probability, independent of all
others. Two data sets are neighbours if one lacks an example of the other. Their number of examples counts as known.

The loss of one sum is a random variable, log P(x)/Q(x) for an outcome x that has density P with the example and Q
without it. The losses of several sums add up, so their density is a convolution. It is computed on a grid that keeps
the mean, with a bound on the error. Source: arXiv 2106.02848, algorithms 1 and 2.

Accountants by Rényi divergences give an ε that is 9 to 40 % larger. Those of Opacus and dp-accounting, which compute
the convolution too, agree with this one within 1 %; see the tests. But Opacus' takes up to ten seconds for an ε that
this one has in 0.02 s, and dp-accounting excludes today's attrs.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace

import torch
from torch import Tensor

from p2pnode.errors import ConfigError

_DELTA_ERROR = 1e-3
"""Share of δ that covers what the grid cuts off."""

_EPSILON_ERROR = 5e-3
"""Error of ε by rounding to the grid, relative to its magnitude. The result is an upper bound."""

_LOSS_MAX = 300.0
"""Losses beyond which nothing is private. Their exponentials are still finite."""

_POINTS = 2**10
"""Points of the integrals over outcomes. Their integrands are smooth and vanish at both ends."""

_LEFT_MIN = 0.02
"""Least share of the budget with which a run begins. Less would drown all gradients in noise."""


NOISE_MIN = 1e-2
"""With a noise multiplier below it, nothing is private."""


@dataclass(frozen=True, slots=True)
class Spending:
    """Noisy sums that left a node.

    Args:
        sample_rate: q in (0, 1], the probability with which an example takes part.
        noise_multiplier: deviation of the noise, relative to the largest norm that an example adds to the sum; > 0.
        sums: how many.
        failure: the chance that one of them reveals more, which δ must cover. Only shared noise has one.
    """

    sample_rate: float
    noise_multiplier: float
    sums: int
    failure: float = 0.0


def epsilon(spent: Sequence[Spending], delta: float, magnitude: float = 1.0) -> float:
    """ε of all these sums together, an upper bound; infinity if it is beyond any use.

    Args:
        delta: in (0, 1).
        magnitude: about the expected ε. The error is a two hundredth of it.
    """
    spent = [each for each in spent if each.sums]
    if not spent:
        return 0.0
    return max(_one_way(spent, delta, _EPSILON_ERROR * magnitude, added=way) for way in (False, True))


def noise_multiplier(
    budget: float, delta: float, sample_rate: float, sums: int, before: Sequence[Spending] = ()
) -> float:
    """The least noise multiplier, within 0.1 %, with which so many more sums keep ε within the budget.

    Args:
        before: what was spent earlier on the same data.

    Raises:
        ConfigError: if hardly anything is left of the budget.
    """

    def keeps(noise: float) -> bool:
        return _keeps([*before, Spending(sample_rate, noise, sums)], budget, delta)

    require_budget_left(budget, delta, before)
    high = _enough_for_all(budget, delta, sums)
    while not keeps(high):  # because of earlier runs
        high *= 2
    low = high / 2
    while low > NOISE_MIN and keeps(low):  # from above, because little noise takes a large grid
        low, high = low / 2, low
    while high > 1.001 * low:
        middle = math.sqrt(low * high)
        low, high = (low, middle) if keeps(middle) else (middle, high)
    return high


def largest_rate(budget: float, delta: float, wanted: Spending, least: float, before: Sequence[Spending] = ()) -> float:
    """The largest sample rate up to the wanted one, within 0.1 %, that keeps the budget. 0 if not even `least` does.

    Raises:
        ConfigError: if hardly anything is left of the budget.
    """

    def keeps(rate: float) -> bool:
        return _keeps([*before, replace(wanted, sample_rate=rate)], budget, delta)

    require_budget_left(budget, delta, before)
    low = high = wanted.sample_rate
    while not keeps(low):
        if low <= least:
            return 0.0
        low, high = max(least, low / 2), low
    while high > 1.001 * low:
        middle = math.sqrt(low * high)
        low, high = (middle, high) if keeps(middle) else (low, middle)
    return low


def _keeps(spent: Sequence[Spending], budget: float, delta: float) -> bool:
    return all(_one_way(spent, delta, _EPSILON_ERROR * budget, added=way) <= budget for way in (False, True))


def require_budget_left(budget: float, delta: float, before: Sequence[Spending]) -> None:
    """Raise `ConfigError` if these earlier sums leave hardly anything of the budget."""
    spent = epsilon(before, delta, budget)
    if spent > (1 - _LEFT_MIN) * budget:
        raise ConfigError(
            f"privacy = {budget:g}: earlier runs on this node's data have spent {spent:.4g}",
            remedy="choose a larger budget, or a new home with other data",
            code="privacy.spent",
        )


def _enough_for_all(budget: float, delta: float, sums: int) -> float:
    """The noise multiplier that keeps the budget if all examples take part in all sums.

    So many sums are ρ-zCDP with ρ = sums / (2·noise²), and ε = ρ + 2√(ρ·ln(1/δ)). Source: arXiv 1605.02065.
    """
    certain = math.log(1 / delta)
    return math.sqrt(sums / 2) / (math.sqrt(certain + budget) - math.sqrt(certain))


def _one_way(spent: Sequence[Spending], delta: float, error: float, *, added: bool) -> float:
    """ε of the distribution with the example against the one without it, or with `added` the other way round."""
    if (delta := delta - sum(each.sums * each.failure for each in spent)) <= 0:
        return math.inf
    cut = _DELTA_ERROR * delta
    sums = sum(each.sums for each in spent)
    step = error / math.sqrt(sums / 2 * math.log(12 / cut))
    losses = [_Loss(each.sample_rate, each.noise_multiplier, added=added) for each in spent]
    reach = max(_reach(losses, spent, cut, sign) for sign in (1, -1)) + 2 * error
    if reach > _LOSS_MAX:
        return math.inf
    half = 2 ** math.ceil(math.log2(reach / step))
    grid = torch.arange(-half, half, dtype=torch.float64) * step
    shift, transform = 0.0, torch.ones(half + 1, dtype=torch.complex128)
    for loss, each in zip(losses, spent, strict=True):
        mass = loss.below(grid + step / 2) - loss.below(grid - step / 2)
        shift += each.sums * (loss.mean - float(grid @ mass))
        transform *= torch.fft.rfft(mass.roll(half)) ** each.sums  # the roll puts loss 0 first
    mass = torch.fft.irfft(transform).roll(half).clamp(min=0)
    return max(0.0, _root(grid + shift, mass, delta - cut) + error)


def _root(losses: Tensor, mass: Tensor, delta: float) -> float:
    """The least ε among the losses, ascending, for which the expectation of max(0, 1 − exp(ε − loss)) is at most δ."""
    above, scaled = ((part.flip(0).cumsum(0) - part.flip(0)).flip(0) for part in (mass, mass * (-losses).exp()))
    return float(losses[above - losses.exp() * scaled <= delta][0])


def _reach(losses: Sequence["_Loss"], spent: Sequence[Spending], cut: float, sign: int) -> float:
    """What the sum of all losses, times the sign, exceeds with probability `cut` at most, by Chernoff's bound."""
    orders = torch.logspace(-2, 3, 25, dtype=torch.float64)
    moments = sum(each.sums * loss.log_moments(sign * orders) for loss, each in zip(losses, spent, strict=True))
    return float(((moments - math.log(cut)) / orders).nan_to_num(math.inf).min())


class _Loss:
    """The privacy loss of one sum, along the direction of the example, with its largest norm as the unit.

    Without the example, the outcome x is normal around 0. With it, it is with probability q normal around 1. The loss
    increases with x, so that its distribution follows from that of x.
    """

    def __init__(self, rate: float, noise: float, *, added: bool) -> None:
        self._rate = rate
        self._noise = noise
        self._added = added
        outcomes = torch.linspace(-14 * noise, 1 + 14 * noise, _POINTS, dtype=torch.float64)
        apart = -(((outcomes - 1) / noise) ** 2) / 2
        around = -((outcomes / noise) ** 2) / 2
        ratio = torch.logaddexp(
            torch.tensor(math.log1p(-rate) if rate < 1 else -math.inf), math.log(rate) + apart - around
        )
        self._losses = -ratio if added else ratio
        density = around if added else around + ratio
        self._log_mass = density - torch.logsumexp(density, 0)
        self.mean = float(self._log_mass.exp() @ self._losses)

    def log_moments(self, orders: Tensor) -> Tensor:
        """log E exp(λ·loss) for each order λ."""
        return torch.logsumexp(orders[:, None] * self._losses + self._log_mass, 1)

    def below(self, losses: Tensor) -> Tensor:
        """The probability of at most these losses."""
        if self._added:
            above: Tensor = torch.special.ndtr(-self._outcome(-losses) / self._noise)
            return above
        outcome = self._outcome(losses)
        without, within = (torch.special.ndtr((outcome - centre) / self._noise) for centre in (0, 1))
        mixed: Tensor = (1 - self._rate) * without + self._rate * within
        return mixed

    def _outcome(self, ratios: Tensor) -> Tensor:
        """The outcome at which log P/Q has this value; −∞ where it is greater everywhere."""
        return self._noise**2 * ((ratios.expm1() + self._rate) / self._rate).clamp(min=0).log() + 0.5
