"""Computes the integer unit, the bounds and the noise level for shared noise, and refuses settings that are unsound.

With shared noise, each member adds a share of the noise for differential privacy to its masked gradient, and only the
sum is opened. `docs/specification/shared-noise.md` specifies the scheme and its symbols. The sizes have the same bits
on every machine, because all members must check the same bounds.
"""

import math
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple

from p2pnode.findings import Finding, Refusal
from p2pnode.protocols.committee import hidden_shares, masks_resist_byzantine

ENTRY_BITS = 80
"""The number of bits in each entry of a masked vector under shared noise.

It is more than without shared noise, because masks hide only statistically, and the chance that they fail must fit into
the δ of differential privacy.
"""

MULTIPLIER_MIN = 0.5
"""The smallest noise multiplier σ that shared noise allows.

With less noise, the privacy budget would hold only because each sample is rarely drawn, and not because of the noise.
"""

ENTRY_DEVIATIONS = 12
"""The largest magnitude of an entry in an honest member's share of noise, in standard deviations.

A member draws its noise again if an entry exceeds it.
"""

_FAILURE_SHARE = 0.01
"""The share of the privacy parameter δ that is set aside for the chance that a run's messages reveal more than its
sums.
"""

_FINENESS = (256, 128, 64, 32, 16, 8)
"""The candidates for the fineness κ of the integer unit, finest first. One sample's clipped gradient is κ·⌈√d⌉ units
long.

Rounding adds a share of 1/κ to what one sample can change in the sum, and so to the noise that is needed.
"""

_DEVIATION_MIN = 16
"""The smallest standard deviation of a share of noise, in integer units.

From this size on, a sum of rounded Gaussian numbers protects like an unrounded one, but for a negligible error.
"""
_LENGTH_DEVIATIONS = 10
"""The margin, in standard deviations of one entry, by which a share of noise may be longer than its usual norm."""
_SLACK_MAX = 144

_LOG_REDRAWN = -49
"""The natural logarithm of a bound on the chance that an honest share of noise exceeds its limits, and is drawn
again.
"""


class Noise(NamedTuple):
    """The settings of shared noise that follow from a genesis.

    Args:
        multiplier: the noise multiplier σ: the standard deviation of the noise that a sum must hold, divided by the
            most that one sample can change the sum.
        reach: the largest norm of a site's sum of gradients, as a multiple of the norm to which one sample's gradient
            is clipped. It is G/C in the specification.
        failure: the probability that each round may add to the privacy parameter δ; see `round_failure`.
    """

    multiplier: float
    reach: float
    failure: float


def round_failure(delta: float, rounds: int) -> float:
    """Returns the part of the privacy parameter δ that each round sets aside for rare failures of shared noise.

    All `rounds` together take 1 % of `delta`. Half of it covers masks that fall near the edge of their range, and half
    covers noise that is drawn again because it exceeded its bounds.
    """
    return _FAILURE_SHARE * delta / rounds


@dataclass(frozen=True)
class Shares:
    """The sizes of a member's gradient and of its share of noise in integer units: their bounds, and the noise's
    deviation.

    Args:
        n: the number of members.
        f: the number of members that may break the protocol.
        t: the number of members that may pool what they know.
        length: the number d of exchanged parameters.
        noise: the genesis' settings of shared noise.
    """

    n: int
    f: int
    t: int
    length: int
    noise: Noise

    @cached_property
    def sample(self) -> int:
        """The largest norm of one sample's clipped gradient, in integer units; C/u in the specification.

        This number sets the unit. It is that of the finest unit for which the integers and their masks have room, or 0
        if they have room for none.
        """
        return next(filter(self._fits, (fineness * self._root for fineness in _FINENESS)), 0)

    @property
    def deviation(self) -> float:
        """The standard deviation s of each entry in one member's share of noise, in integer units."""
        return self._deviation(self.sample)

    @property
    def radii(self) -> tuple[int, int]:
        """The bounds on the Euclidean norms of a member's gradient and of its share of noise, in this order, in integer
        units.
        """
        return self._radii(self.sample)

    def require_unit(self) -> None:
        """Checks that gradients and noise of this size can be expressed as masked integers in some unit.

        Raises:
            ConfigError: if the model has too many parameters for this noise and batch size.
        """
        if not self.sample:
            text = f"{self.length:,} parameters with this noise and batch are too many for its integers and masks"
            remedy = "train fewer parameters, as with adapters, or choose a larger --delta or fewer --steps"
            raise _refusal("size", text, remedy)

    @property
    def _root(self) -> int:
        """The square root of the number of parameters, rounded up. Rounding a vector changes it by at most this
        norm.
        """
        return math.isqrt(self.length - 1) + 1

    def _fits(self, sample: int) -> bool:
        """Returns whether the integer unit is usable in which one sample's clipped gradient has the norm `sample`.

        The members' sum must fit into 32 bits, the noise must be so large that its rounding does not matter, and the
        chance that a mask fails to hide must fit into the round's part of δ.
        """
        (gradient, noise), deviation = self._radii(sample), self._deviation(sample)
        # `exposed` is η of the specification: it bounds the chance that a mask is so near the edge of its range that
        # the masked entry reveals something.
        edges = self.length * (gradient + ENTRY_DEVIATIONS * deviation) + _SLACK_MAX * (gradient + noise)
        exposed = math.ldexp(2 * self.n * edges, math.comb(self.n, self.t).bit_length() - ENTRY_BITS)
        return self.n * (gradient + noise) < 2**31 and deviation >= _DEVIATION_MIN and exposed <= self.noise.failure / 2

    def _deviation(self, sample: int) -> float:
        # One sample moves the integers by at most its norm plus the rounding. Only the shares that are surely in the
        # sum, honest, and unknown to the colluders count, so these alone must add up to the full noise.
        return self.noise.multiplier * (sample + self._root) / math.sqrt(hidden_shares(self.n, self.f, self.t))

    def _radii(self, sample: int) -> tuple[int, int]:
        noise = math.ceil(self._deviation(sample) * (self._root + _LENGTH_DEVIATIONS)) + self._root
        return math.floor(self.noise.reach * sample) + 2, noise


def require_sound(n: int, f: int, t: int, epsilon: float, noise: Noise) -> None:
    """Checks the conditions for the privacy guarantee of shared noise that do not depend on the model's size.

    Of the n members, f may be Byzantine, and the masks resist t that collude. `epsilon` is the privacy budget ε.

    Raises:
        ConfigError: if t < f, if the bound on a site's sum of gradients cannot be expressed in integers, or if ε is too
            large for δ.
    """
    if not masks_resist_byzantine(f, t):
        text = f"the {f} tolerated attackers must not be able to read updates, and the masks resist only {t}"
        raise _refusal("collusion", text, f"choose --collusion {f} if the members allow it, or f = {t}")
    if not 0 < noise.reach < 2**31:
        text = f"a site's sum may be {noise.reach:g} clipped gradients long, which its integers cannot express"
        raise _refusal("clip", text, "choose a --clip nearer to --clip-samples, or a smaller --local-batch")
    # Drawing noise again adds (1 + e^ε)·n·e⁻⁴⁹ to δ in each round, which must fit into half of the round's part.
    if epsilon > (most := math.log(max(noise.failure, 1e-300) / (4 * n)) - _LOG_REDRAWN):
        text = f"at ε = {epsilon:g}, δ has no room for the chance that noise is beyond its bound"
        raise _refusal(
            "epsilon", text, f"choose --privacy {int(most)} or less" if most >= 1 else "choose a larger --delta"
        )


def _refusal(code: str, text: str, remedy: str) -> Refusal:
    remedy += ", or leave --shared-noise out"
    return Refusal(Finding(f"conflict.shared-noise.{code}", "bad", f"--shared-noise: {text}", remedy))
