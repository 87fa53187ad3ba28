"""Tells which batch a private run needs, so that its rule still tells honest vectors from Byzantine ones.

Noise of deviation s in each of d coordinates moves an honest gradient by √d·s. A gradient of clipped samples is no
longer than their norm C. The rule errs by a multiple of the distance between honest vectors, so beyond some noise this
error exceeds the gradient itself: the variance-to-norm condition of arXiv 2102.08166.

A rule or a bound must let a noisy update's length pass. An attacker adds no noise, and aims all of that length.
"""

import math
from dataclasses import dataclass

from p2pnode.aggregation.registry import find
from p2pnode.config.genesis import Training
from p2pnode.config.recipe import Recipe
from p2pnode.config.shared_noise import Shares
from p2pnode.protocols.committee import Committee, hidden_shares
from p2pnode.training.differential_privacy.private_gradients import plan_budget

_NOISE = "z by the budget's accountant, for samples that take part with probability batch/samples"
_RATIO = "√d·z/batch·√((1−β)/(1+β)) at least: for gradients of norm C, and noise that momentum averages"
_AIMED = (
    "times an honest update without noise, at least: noise lengthens every update, and an attacker aims all of that "
    "length. √(1+r²), for an update's noise to gradient r. Gradients shorter than C make it larger, so even a value "
    "near 1 is no guarantee"
)


@dataclass(frozen=True, slots=True)
class Figure:
    """A number of the plan, with its formula and the source of this."""

    value: float | None
    formula: str
    source: str


def privacy_plan(
    training: Training, recipe: Recipe, committee: Committee, dimension: int, samples: int
) -> dict[str, Figure]:
    """What noise does to each node's gradients, and the least batches with which they survive it.

    Args:
        dimension: d.
        samples: of one node.

    Returns:
        `noise`: z. `ratio`: of noise to gradient at the chosen batch. `limit`: of this ratio, for the recipe's last
        rule, perhaps infinite. `batch`: the least that meets it. `samples`: the least that a node needs for such a
        batch. These three are missing if the limit is unknown. `batch_undefended`: as `batch`, for a mean without
        Byzantine nodes. A batch is None if not even all samples meet the limit. `aimed`, if f > 0: the length of an
        honest update, which an attacker may send too, relative to that without noise. Shared noise has `noise`,
        `drawn`, `surplus` and `false_noise` instead.

    Raises:
        ConfigError: as in `plan_budget`.
    """
    sums = recipe.gradient_steps(training.steps) * recipe.local_steps
    if recipe.shares_noise:
        return _of_shared_noise(training, committee, recipe.collusion, dimension, samples)
    n, f = committee.gather_quorum, committee.f

    def noise(batch: int) -> float:
        return plan_budget(training.model_copy(update={"local_batch": batch}), sums, samples).each.noise_multiplier

    def ratio(batch: int) -> float:
        averaged = math.sqrt((1 - training.momentum) / (1 + training.momentum))
        return math.sqrt(dimension) * noise(batch) / batch * averaged

    def least(limit: float) -> int | None:
        low, high = 0, samples
        if ratio(high) > limit:
            return None
        while high - low > 1:
            middle = (low + high) // 2
            low, high = (low, middle) if ratio(middle) <= limit else (middle, high)
        return high

    figures = {
        "noise": Figure(noise(training.local_batch), _NOISE, "arXiv 2106.02848"),
        "ratio": Figure(ratio(training.local_batch), _RATIO, "arXiv 2102.08166"),
        "batch_undefended": Figure(least(math.sqrt(committee.n)), "the least with ratio ≤ √n, for a mean", "derived"),
    }
    if f:
        of_update = ratio(training.local_batch) * _averaged(training.momentum, recipe.local_steps)
        figures["aimed"] = Figure(math.hypot(1, of_update), _AIMED, "derived")
    if limits := _limits(recipe, n, f, dimension):
        limit, formula, source = max(limits)
        needed = math.ceil(ratio(samples) * samples / limit)
        figures["limit"] = Figure(limit, formula, source)
        figures["batch"] = Figure(least(limit), "the least with ratio ≤ limit", "derived")
        figures["samples"] = Figure(needed, "the least with ratio ≤ limit if all are in each batch", "derived")
    return figures


def _of_shared_noise(
    training: Training, committee: Committee, t: int, dimension: int, samples: int
) -> dict[str, Figure]:
    each, n = plan_budget(training, training.steps, samples).each, committee.n
    hidden = hidden_shares(n, committee.f, t)
    figures = {
        "noise": Figure(each.noise_multiplier, "σ, which protects each sum whatever f and t members do", "the genesis"),
        "drawn": Figure(each.sample_rate * samples, "the most that keep a new home's budget", "arXiv 2106.02848"),
        "surplus": Figure(
            math.sqrt(n / hidden), f"√(n/m) for m = {hidden}; own noise has {math.sqrt(n):.3g}", "derived"
        ),
    }
    if committee.f:
        shares = Shares(n, committee.f, t, dimension, training.noise)
        text = "times an honest share, at most. A coin turns it, so the attacker aims only a gradient"
        figures["false_noise"] = Figure(shares.radii[1] / shares.deviation / math.sqrt(dimension), text, "derived")
    return figures


def _averaged(momentum: float, steps: int) -> float:
    """The noise in the mean of so many consecutive momenta, relative to that in one. Two at lag k correlate by βᵏ."""
    return math.sqrt(steps + 2 * sum((steps - lag) * momentum**lag for lag in range(1, steps))) / steps


def _limits(recipe: Recipe, n: int, f: int, dimension: int) -> list[tuple[float, str, str]]:
    """Ratios of noise to gradient up to which the rule's error stays below the gradient, one for each known constant.

    It errs by at most √κ deviations of the honest vectors, or by λ times their largest distance, √2 deviations. With
    several slices only κ holds for the whole model: different vectors may be the farthest ones in each.
    """
    rule = recipe.exchanges[-1].rule
    known = find(rule)
    limits = []
    if known.kappa is not None:
        limits.append((_inverse(math.sqrt(known.kappa(n, f))), f"1/√κ({n}, {f}) of {rule}", known.kappa.source))
    if known.resilience is not None and recipe.slices == 1:
        bound = math.sqrt(2) * known.resilience(n, f, dimension)
        limits.append((_inverse(bound), f"1/(√2·λ({n}, {f})) of {rule}", known.resilience.source))
    return [one for one in limits if one[0]]  # nothing bounds the error of a mean, as with masks


def _inverse(error: float) -> float:
    return 1 / error if error else math.inf
