"""The vote on the length: each update names one step of a scale, and only the sum of these votes is opened."""

import math
from collections.abc import Sequence
from itertools import accumulate

from p2pnode.masking.scheme import VOTES
from p2pnode.protocols.committee import one_honest_quorum

_STEPS_PER_OCTAVE, _LOWEST_EXPONENT = 16, -40


def step_of(length: float) -> int:
    """The nearest step. Only zero has step 0."""
    if not length:
        return 0
    return min(max(1, round(_STEPS_PER_OCTAVE * (math.log2(length) - _LOWEST_EXPONENT))), VOTES - 1)


def length_of(step: int) -> float:
    """2^(step/16 − 40). Unlike `pow`, square roots have the same bits on every machine."""
    octave, within = divmod(step, _STEPS_PER_OCTAVE)
    root = math.sqrt(math.sqrt(math.sqrt(math.sqrt(2**within))))
    return math.ldexp(root, octave + _LOWEST_EXPONENT) if step else 0.0


def median(histogram: Sequence[int], voters: int, f: int) -> float:
    """μ, of votes of which f may be false, or even −1. It is never above all honest votes.

    With more than 2f voters, it is never below all honest votes either.
    """
    total = sum(histogram)
    negative = (voters - total) // 2
    return ranked(histogram, max((total + 1) // 2, one_honest_quorum(f) - negative))


def ranked(histogram: Sequence[int], rank: int) -> float:
    """The longest length that so many votes reach; zero if there is none."""
    counts = zip(reversed(range(VOTES)), accumulate(reversed(histogram)), strict=True)
    return length_of(next((step for step, count in counts if count >= rank), 0))
