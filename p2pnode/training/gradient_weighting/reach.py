"""Bounds how far an optimizer's own steps move weights, so that a longer move inside `step()` is known to be a write.

A word that is rare at a site has a tiny second moment, and so takes an optimizer's longest steps. The bounds follow
from the settings of a parameter group, under the names that torch and Transformers give them.
"""

import math
from collections.abc import Mapping
from functools import lru_cache
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

REACH = 12.0
"""Any optimizer may move a weight by so many learning rates. With their defaults, Adam reaches 7.3, and RMSprop 10."""

_MARGIN = 1.1
"""A bound is widened by this factor, for the rounding of the moments."""

_SCALE_MARGIN = 2.0
"""The root mean square of a tensor's weights during a round may exceed that of its sample by this factor."""

_LONG_SHARE = 0.1
"""A move that Adafactor can give to only half this share of a tensor's weights is a write if this share has made it."""


class Reach(NamedTuple):
    """Holds the bounds of an optimizer's steps on the tensors of one parameter group. The defaults allow no move.

    Args:
        longest: the bound of one weight's move in a step. It is infinite if there is none, or it is unknown.
        typical: Adafactor's bound of the root mean square of a tensor's moves in a step, or 0 for other optimizers.
        decay: the share of a weight that weight decay takes in a step.
        least_scale: if this is positive, `longest` and `typical` are relative to the root mean square of the tensor's
            weights, or to this number if it is larger.
    """

    longest: float = 0.0
    typical: float = 0.0
    decay: float = 0.0
    least_scale: float = 0.0

    def widened(self, other: Reach) -> Reach:
        """Returns the bounds that hold for the steps of both."""
        return Reach(*map(max, self, other))

    def explains(
        self, moves: NDArray[np.float32], magnitudes: NDArray[np.float32], length: int, steps: int, epsilon: float
    ) -> bool:
        """Returns whether the optimizer's steps alone can have moved a sample of a tensor so far.

        Args:
            moves: the longest move of each sampled weight in one step.
            magnitudes: the absolute value of each sampled weight.
            length: the number of all weights of the tensor.
            steps: the number of steps.
            epsilon: the relative spacing of the numbers in the tensor's dtype. Rounding adds at most that to a move.
        """
        if not (math.isfinite(farthest := moves.max()) and math.isfinite(magnitudes.max())):
            return False
        scale = 1.0
        if self.least_scale:
            scale = max(self.least_scale, _SCALE_MARGIN * math.sqrt(np.square(magnitudes, dtype=np.float64).mean()))
        if farthest / scale <= self.longest:
            return True
        beyond = (moves - (self.decay + epsilon) * magnitudes) / scale
        # One weight may take all of a step of Adafactor. But by Markov's inequality, few take much in a round.
        single, common = (self.typical * math.sqrt(each) for each in (length, 2 * steps / _LONG_SHARE))
        return bool(
            beyond.max() <= max(self.longest, single) and (beyond > max(self.longest, common)).mean() <= _LONG_SHARE
        )


def reach_of(group: Mapping[str, Any], *, may_wait: bool) -> Reach:
    """Returns the bounds of a step with the present settings of this parameter group.

    Args:
        may_wait: whether the host may wait for a GPU. If not, a setting that is on a GPU counts as 0.
    """

    def number(value: object, default: float = 0.0) -> float:
        if isinstance(value, Tensor):
            return float(value.detach().max()) if may_wait or value.is_cpu else 0.0
        return float(value) if isinstance(value, float | int) else default

    # Some optimizers choose their own rate. That of Transformers' Adafactor is at most 0.01.
    rate = 0.01 if group.get("relative_step") else number(group.get("lr"), math.inf)
    if not math.isfinite(rate):
        return Reach(math.inf)
    decay = rate * number(group.get("weight_decay"))
    if "beta2_decay" in group or "clip_threshold" in group:
        typical = _MARGIN * rate * number(group.get("d", group.get("clip_threshold")), 1.0)
        epsilons = group.get("eps")
        least_scale = number(epsilons[-1]) if isinstance(epsilons, tuple | list) else 0.0
        return Reach(REACH * rate, typical, decay, least_scale if group.get("scale_parameter", True) else 0.0)

    # Centered RMSprop divides by the gradient's deviation, which a steady gradient brings close to zero.
    if group.get("centered") and rate:
        return Reach(math.inf)
    betas = group.get("betas")
    first, second = map(number, betas[:2] if isinstance(betas, tuple | list) and betas[1:] else (0, group.get("alpha")))
    rates = max(REACH, _MARGIN * _adams_reach(first, second, nesterov="momentum_decay" in group))
    # RMSprop's momentum adds its steps up, whereas Adam's averages them.
    momentum = number(group.get("momentum"))
    return Reach(rate * rates / (1 - momentum if momentum < 1 else 1) if rate else 0.0, decay=decay)


@lru_cache
def _adams_reach(first: float, second: float, *, nesterov: bool) -> float:
    """Returns the most learning rates by which Adam with these betas moves a weight. RMSprop's first beta is 0.

    It is the bound of Cauchy and Schwarz for the first moment, divided by the root of the second. NAdam adds the newest
    gradient with a factor of up to 1 − β₁/2.
    """
    if not second:
        return 1.0
    if not first**2 < second < 1:
        return math.inf
    newest = 1 / math.sqrt(1 - second)
    averaged = newest * (1 - first) / math.sqrt(1 - first**2 / second)
    return averaged + newest * (1 - first / 2) if nesterov else averaged
