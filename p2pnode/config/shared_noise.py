"""The sizes of shared noise, which `docs/reference/shared-noise.md` specifies. They have the same bits everywhere."""

import math
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple

from p2pnode.findings import Finding, Refusal
from p2pnode.protocols.committee import hidden_shares as hidden_shares
from p2pnode.protocols.committee import masks_resist_byzantine

ENTRY_BITS = 80
"""Of a masked entry. Masks hide only statistically, and their error must fit into δ."""

MULTIPLIER_MIN = 0.5
"""With less noise, only the rare draw of a sample would keep the budget, and not the noise."""

ENTRY_DEVIATIONS = 12
"""No entry of an honest share is further from zero."""

_FAILURE_SHARE = 0.01
"""Of δ, for the chance that a run's messages tell more than its sums."""

_FINENESS = (256, 128, 64, 32, 16, 8)
"""κ. Rounding adds 1/κ to what one sample can move, and so to the noise."""

_DEVIATION_MIN = 16
_LENGTH_DEVIATIONS = 10
_SLACK_MAX = 144

_LOG_REDRAWN = -49
"""Of the chance that an honest share is beyond its bounds."""


class Noise(NamedTuple):
    """What a genesis says of shared noise.

    Args:
        multiplier: σ.
        reach: G/C, the longest sum of a site, in clipped gradients of single samples.
        failure: what each round may add to δ; see `round_failure`.
    """

    multiplier: float
    reach: float
    failure: float


def round_failure(delta: float, rounds: int) -> float:
    """What each round takes from δ: half for masks near the edge of their range, and half for redrawn noise."""
    return _FAILURE_SHARE * delta / rounds


@dataclass(frozen=True)
class Shares:
    """The bounds and the noise of a member's payload, in integer units.

    Args:
        n, f, t: the members, and those that may break the protocol or collude.
        length: d, the number of exchanged parameters.
    """

    n: int
    f: int
    t: int
    length: int
    noise: Noise

    @cached_property
    def sample(self) -> int:
        """C/u, the longest gradient of a sample, in the finest unit that fits. 0 if none does."""
        return next(filter(self._fits, (fineness * self._root for fineness in _FINENESS)), 0)

    @property
    def deviation(self) -> float:
        """s."""
        return self._deviation(self.sample)

    @property
    def radii(self) -> tuple[int, int]:
        """The bounds of the gradient and of the noise."""
        return self._radii(self.sample)

    def require_unit(self) -> None:
        """Raise `ConfigError` if the integers and their masks have no room for these numbers."""
        if not self.sample:
            text = f"{self.length:,} parameters with this noise and batch are too many for its integers and masks"
            remedy = "train fewer parameters, as with adapters, or choose a larger --delta or fewer --steps"
            raise _refusal("size", text, remedy)

    @property
    def _root(self) -> int:
        return math.isqrt(self.length - 1) + 1

    def _fits(self, sample: int) -> bool:
        """Whether sums have 32 bits, rounding does not show in the noise, and masks hide well enough."""
        (gradient, noise), deviation = self._radii(sample), self._deviation(sample)
        edges = self.length * (gradient + ENTRY_DEVIATIONS * deviation) + _SLACK_MAX * (gradient + noise)
        exposed = math.ldexp(2 * self.n * edges, math.comb(self.n, self.t).bit_length() - ENTRY_BITS)
        return self.n * (gradient + noise) < 2**31 and deviation >= _DEVIATION_MIN and exposed <= self.noise.failure / 2

    def _deviation(self, sample: int) -> float:
        return self.noise.multiplier * (sample + self._root) / math.sqrt(hidden_shares(self.n, self.f, self.t))

    def _radii(self, sample: int) -> tuple[int, int]:
        noise = math.ceil(self._deviation(sample) * (self._root + _LENGTH_DEVIATIONS)) + self._root
        return math.floor(self.noise.reach * sample) + 2, noise


def require_sound(n: int, f: int, t: int, epsilon: float, noise: Noise) -> None:
    """Check the conditions that do not depend on the model.

    Raises:
        ConfigError: if the specification does not cover these numbers.
    """
    if not masks_resist_byzantine(f, t):
        text = f"the {f} tolerated attackers must not be able to read updates, and the masks resist only {t}"
        raise _refusal("collusion", text, f"choose --collusion {f} if the members allow it, or f = {t}")
    if not 0 < noise.reach < 2**31:
        text = f"a site's sum may be {noise.reach:g} clipped gradients long, which its integers cannot express"
        raise _refusal("clip", text, "choose a --clip nearer to --clip-samples, or a smaller --local-batch")
    if epsilon > (most := math.log(max(noise.failure, 1e-300) / (4 * n)) - _LOG_REDRAWN):
        text = f"at ε = {epsilon:g}, δ has no room for the chance that noise is beyond its bound"
        raise _refusal(
            "epsilon", text, f"choose --privacy {int(most)} or less" if most >= 1 else "choose a larger --delta"
        )


def _refusal(code: str, text: str, remedy: str) -> Refusal:
    remedy += ", or leave --shared-noise out"
    return Refusal(Finding(f"conflict.shared-noise.{code}", "bad", f"--shared-noise: {text}", remedy))
