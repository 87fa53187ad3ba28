"""Computes how much noisy sums over random samples reveal about the data, as (ε, δ)-differential privacy.

Each sum adds Gaussian noise to a Poisson sample, in which every example takes part with the same probability,
independently of all others. Two data sets are neighbours if one lacks an example of the other. The number of examples
counts as public.

The privacy loss of one sum is a random variable: log P(x)/Q(x), for an outcome x that has density P with the example
and density Q without it. The losses of several sums add up, so the density of their total is a convolution. The
accountant computes it on a grid that preserves the mean, with a bound on the error. The source is arXiv 2106.02848,
algorithms 1 and 2.

Accountants that use Rényi divergences give an ε that is 9 to 40 % larger. The accountants of Opacus and dp-accounting
also compute the convolution, and the tests show that they agree with this one within 1 %. They are not used, because
that of Opacus takes up to ten seconds where this one takes 0.02 s, and dp-accounting does not allow current versions of
the package attrs.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace

import torch
from torch import Tensor

from p2pnode.errors import ConfigError

_DELTA_ERROR = 1e-3
"""This fraction of δ is set aside for the probability of the privacy losses that the finite grid cuts off."""

_EPSILON_ERROR = 5e-3
"""Rounding the privacy losses to the grid may change ε by this fraction of its expected magnitude.

The accountant adds this error to its result, so that the result is an upper bound.
"""

_LOSS_MAX = 300.0
"""If the total privacy loss can exceed this value, nothing is private, and the accountant reports an infinite ε.

The exponential of a loss up to this value is still finite in float64.
"""

_POINTS = 2**10
"""The numerical integrals over the outcomes of a noisy sum use this many evenly spaced points.

So few points suffice because the integrands are smooth and vanish at both ends.
"""

_LEFT_MIN = 0.02
"""A new run needs at least this fraction of the budget ε. With less, the noise would drown all gradients."""


NOISE_MIN = 1e-2
"""Nothing is private with a noise multiplier below this value, so the search for the least noise stops halving here."""


@dataclass(frozen=True, slots=True)
class Spending:
    """A spending describes a series of noisy sums of gradients that a node releases with one sampling and noise.

    The accountant computes from it how much of the privacy budget these sums use.

    Args:
        sample_rate: the probability q, in (0, 1], with which each example takes part in a sum.
        noise_multiplier: the standard deviation of the noise, divided by the largest norm that one example adds to a
            sum. It is positive.
        sums: the number of noisy sums.
        failure: the probability, for each sum, that it reveals more than its noise allows. δ must cover it. It is 0
            unless the members add the noise together (shared noise).
    """

    sample_rate: float
    noise_multiplier: float
    sums: int
    failure: float = 0.0


def epsilon(spent: Sequence[Spending], delta: float, magnitude: float = 1.0) -> float:
    """Returns an upper bound on the privacy loss ε of all these noisy sums together, at the given δ.

    The result is 0 if there are no sums, and infinity if the loss is too large to mean any privacy.

    Args:
        spent: the series of noisy sums that were computed on the same data.
        delta: the δ of the guarantee, in (0, 1).
        magnitude: a rough estimate of ε, which sets the precision. The numerical error is a two hundredth of it.
    """
    spent = [each for each in spent if each.sums]
    if not spent:
        return 0.0
    # The guarantee must hold both if an example is removed and if one is added, so the worse direction counts.
    return max(_one_way(spent, delta, _EPSILON_ERROR * magnitude, added=way) for way in (False, True))


def noise_multiplier(
    budget: float, delta: float, sample_rate: float, sums: int, before: Sequence[Spending] = ()
) -> float:
    """Returns the least noise multiplier, within 0.1 %, with which `sums` more noisy sums keep ε within the budget.

    Args:
        budget: the largest ε that the earlier sums and the new ones may reach together, at this `delta`.
        sample_rate: the probability with which each example takes part in a new sum.
        before: the noisy sums that were released earlier on the same data.

    Raises:
        ConfigError: if the earlier sums leave less than 2 % of the budget.
    """

    def keeps(noise: float) -> bool:
        return _keeps([*before, Spending(sample_rate, noise, sums)], budget, delta)

    require_budget_left(budget, delta, before)
    high = _enough_for_all(budget, delta, sums)
    # The first guess ignores earlier runs, so it may be too small.
    while not keeps(high):
        high *= 2
    low = high / 2
    # The search comes from above, because little noise needs a large grid.
    while low > NOISE_MIN and keeps(low):
        low, high = low / 2, low
    while high > 1.001 * low:
        middle = math.sqrt(low * high)
        low, high = (low, middle) if keeps(middle) else (middle, high)
    # The upper end of the bisection is returned, because only that end is known to keep the budget.
    return high


def largest_rate(budget: float, delta: float, wanted: Spending, least: float, before: Sequence[Spending] = ()) -> float:
    """Returns the largest sample rate, within 0.1 %, with which the wanted noisy sums keep ε within the budget.

    The result is at most the wanted sample rate. It is 0 if even the rate `least` would exceed the budget.

    Args:
        budget: the largest ε that the earlier sums and the new ones may reach together, at this `delta`.
        wanted: the planned sums. Their noise and their number are fixed, and only their sample rate may be lowered.
        least: the lowest sample rate that is still useful.
        before: the noisy sums that were released earlier on the same data.

    Raises:
        ConfigError: if the earlier sums leave less than 2 % of the budget.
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
    # The lower end of the bisection is returned, because only that end is known to keep the budget.
    return low


def _keeps(spent: Sequence[Spending], budget: float, delta: float) -> bool:
    """Returns whether all these noisy sums together have an ε of at most `budget`, at the given δ."""
    return all(_one_way(spent, delta, _EPSILON_ERROR * budget, added=way) <= budget for way in (False, True))


def require_budget_left(budget: float, delta: float, before: Sequence[Spending]) -> None:
    """Raises ConfigError if the noisy sums of earlier runs leave less than 2 % of the privacy budget ε at this δ."""
    spent = epsilon(before, delta, budget)
    if spent > (1 - _LEFT_MIN) * budget:
        raise ConfigError(
            f"privacy = {budget:g}: earlier runs on this node's data have spent {spent:.4g}",
            remedy="choose a larger budget, or a new home with other data",
            code="privacy.spent",
        )


def _enough_for_all(budget: float, delta: float, sums: int) -> float:
    """Returns a noise multiplier that keeps ε within the budget even if every example takes part in each of the sums.

    Such sums are ρ-zCDP with ρ = sums / (2·noise²), which gives ε = ρ + 2√(ρ·ln(1/δ)). This function solves that
    equation for the noise. The source is arXiv 1605.02065.
    """
    certain = math.log(1 / delta)
    return math.sqrt(sums / 2) / (math.sqrt(certain + budget) - math.sqrt(certain))


def _one_way(spent: Sequence[Spending], delta: float, error: float, *, added: bool) -> float:
    """Returns an upper bound on ε of all these noisy sums, either for removing an example or for adding one.

    The result is infinity if δ cannot cover the sums' probabilities of failure, or the loss can exceed `_LOSS_MAX`.

    Args:
        error: the absolute error in ε that the grid may cause. The result includes it.
        added: the direction of the comparison. False compares the outcomes with the example against those without it,
            and true compares them the other way round.
    """
    # By the union bound, the probabilities of failure of all sums add up, and δ must cover them first.
    if (delta := delta - sum(each.sums * each.failure for each in spent)) <= 0:
        return math.inf
    cut = _DELTA_ERROR * delta
    sums = sum(each.sums for each in spent)
    # The rounding errors of the sums have mean zero, so their total grows only with the root of their number. This step
    # keeps the total within `error`, except with a probability that `cut` covers.
    step = error / math.sqrt(sums / 2 * math.log(12 / cut))
    losses = [_Loss(each.sample_rate, each.noise_multiplier, added=added) for each in spent]
    reach = max(_reach(losses, spent, cut, sign) for sign in (1, -1)) + 2 * error
    if reach > _LOSS_MAX:
        return math.inf
    # The FFT convolves cyclically, so the grid must reach far enough on both sides that hardly any mass wraps around.
    half = 2 ** math.ceil(math.log2(reach / step))
    grid = torch.arange(-half, half, dtype=torch.float64, device="cpu") * step
    shift, transform = 0.0, torch.ones(half + 1, dtype=torch.complex128, device="cpu")
    for loss, each in zip(losses, spent, strict=True):
        mass = loss.below(grid + step / 2) - loss.below(grid - step / 2)
        # Rounding to the grid moves the mean of the loss. The shift moves it back, as the bound on the error requires.
        shift += each.sums * (loss.mean - float(grid @ mass))
        # Convolving the losses multiplies their Fourier transforms. The roll puts the loss 0 first, as the FFT expects.
        transform *= torch.fft.rfft(mass.roll(half)) ** each.sums
    # The rounding errors of the FFT can make tiny probabilities negative.
    mass = torch.fft.irfft(transform).roll(half).clamp(min=0)
    # Both errors of the grid are counted against the result, so that it is an upper bound.
    return max(0.0, _root(grid + shift, mass, delta - cut) + error)


def _root(losses: Tensor, mass: Tensor, delta: float) -> float:
    """Returns the ε that a discrete distribution of the privacy loss has at the given δ.

    That is the least ε among `losses` for which the expectation of max(0, 1 − exp(ε − loss)) is at most δ.

    Args:
        losses: the possible values of the privacy loss, in ascending order.
        mass: the probability of each of these values.
    """
    # For each candidate ε, these are the sums over all greater losses of the mass, and of the mass times exp(−loss).
    above, scaled = ((part.flip(0).cumsum(0) - part.flip(0)).flip(0) for part in (mass, mass * (-losses).exp()))
    return float(losses[above - losses.exp() * scaled <= delta][0])


def _reach(losses: Sequence[_Loss], spent: Sequence[Spending], cut: float, sign: int) -> float:
    """Returns a bound that `sign` times the total privacy loss of all sums exceeds with probability at most `cut`.

    It uses Chernoff's bound. The bounds for the signs 1 and -1 tell the accountant how wide its grid must be.

    Args:
        losses: the distribution of the loss of one sum, for each series in `spent`.
    """
    orders = torch.logspace(-2, 3, 25, dtype=torch.float64, device="cpu")
    moments = sum(each.sums * loss.log_moments(sign * orders) for loss, each in zip(losses, spent, strict=True))
    # Every order gives a valid bound, so the smallest one is taken. An order whose moment is NaN gives no bound.
    return float(((moments - math.log(cut)) / orders).nan_to_num(math.inf).min())


class _Loss:
    """This class is the probability distribution of the privacy loss of one noisy sum over a Poisson sample.

    Only the direction of the example's gradient matters, so the outcome x is one number, in units of the gradient's
    largest norm. Without the example, x is normal around 0. With the example, x is normal around 1 with probability q,
    and around 0 otherwise. The ratio of these densities increases with x, so the distribution of the loss follows from
    that of x.

    Args:
        rate: the probability q with which the example takes part in the sum.
        noise: the noise multiplier, which is the standard deviation of x around either centre.
        added: the direction of the loss. False gives log P/Q for outcomes with the example (P), and true gives
            log Q/P for outcomes without the example (Q).

    Attributes:
        mean: the expected loss.
    """

    def __init__(self, rate: float, noise: float, *, added: bool) -> None:
        self._rate = rate
        self._noise = noise
        self._added = added
        # Beyond 14 standard deviations from both centres, the densities are negligible.
        outcomes = torch.linspace(-14 * noise, 1 + 14 * noise, _POINTS, dtype=torch.float64, device="cpu")
        apart = -(((outcomes - 1) / noise) ** 2) / 2
        around = -((outcomes / noise) ** 2) / 2
        # This is log P/Q for the mixture P = (1 − q)·N(0, noise²) + q·N(1, noise²) and Q = N(0, noise²).
        ratio = torch.logaddexp(
            torch.tensor(math.log1p(-rate) if rate < 1 else -math.inf, device="cpu"), math.log(rate) + apart - around
        )
        self._losses = -ratio if added else ratio
        density = around if added else around + ratio
        self._log_mass = density - torch.logsumexp(density, 0)
        self.mean = float(self._log_mass.exp() @ self._losses)

    def log_moments(self, orders: Tensor) -> Tensor:
        """Returns log E[exp(λ·loss)] of the privacy loss, for each λ in `orders`."""
        return torch.logsumexp(orders[:, None] * self._losses + self._log_mass, 1)

    def below(self, losses: Tensor) -> Tensor:
        """Returns, for each of the given values, the probability that the privacy loss is at most that value."""
        if self._added:
            above: Tensor = torch.special.ndtr(-self._outcome(-losses) / self._noise)
            return above
        outcome = self._outcome(losses)
        without, within = (torch.special.ndtr((outcome - centre) / self._noise) for centre in (0, 1))
        mixed: Tensor = (1 - self._rate) * without + self._rate * within
        return mixed

    def _outcome(self, ratios: Tensor) -> Tensor:
        """Returns, for each given value, the outcome x of the noisy sum at which log P(x)/Q(x) has that value.

        P and Q are the densities with and without the example. The result is −∞ if log P/Q is greater than the value at
        every outcome.
        """
        return self._noise**2 * ((ratios.expm1() + self._rate) / self._rate).clamp(min=0).log() + 0.5
