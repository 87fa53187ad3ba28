"""Finds the median length of masked updates by a vote, since no member may see a single update's length.

Each masked update carries a one-hot vote for the step of a logarithmic scale that is nearest to its length.
Only the sum of the votes, a histogram, is opened.
"""

import math
from collections.abc import Sequence
from itertools import accumulate

from p2pnode.masking.scheme import VOTES
from p2pnode.protocols.committee import accident_proof_quorum, beyond_accident_quorum, one_honest_quorum

_STEPS_PER_OCTAVE, _LOWEST_EXPONENT = 16, -40

RISE = 1.125
"""In a sum of fewer than 2f+2 updates, f+1 votes can raise the bound by this factor in a round."""


def step_of(length: float) -> int:
    """Returns the step of the logarithmic voting scale that is nearest to an update's length, from 0 to `VOTES` − 1.

    Only the length zero gets step 0. A length beyond either end of the scale gets step 1 or the last step.
    """
    if not length:
        return 0
    return min(max(1, round(_STEPS_PER_OCTAVE * (math.log2(length) - _LOWEST_EXPONENT))), VOTES - 1)


def length_of(step: int) -> float:
    """Returns the length of an update for which a step of the voting scale stands: 2^(step/16 − 40), or 0 for step 0.

    It is computed by square roots, which, unlike `pow`, give the same bits on every machine.
    """
    octave, within = divmod(step, _STEPS_PER_OCTAVE)
    root = math.sqrt(math.sqrt(math.sqrt(math.sqrt(2**within))))
    return math.ldexp(root, octave + _LOWEST_EXPONENT) if step else 0.0


def median(histogram: Sequence[int], voters: int, f: int) -> float:
    """Returns the median μ of the updates' lengths, from the histogram of the votes of `voters` members.

    Up to f votes may be false, and a false vote may even count −1. The result is never above all honest votes. With
    more than 2f voters, it is never below all honest votes either.
    """
    # The proof shows only that a vote is a single 1 or −1. Each −1 lowers the total by two, which reveals their number.
    # At most f − negative false votes remain above the longest honest one, so the rank must be higher than that.
    total = sum(histogram)
    negative = (voters - total) // 2
    return ranked(histogram, max((total + 1) // 2, one_honest_quorum(f) - negative))


def usual_length(histogram: Sequence[int], voters: int, f: int, bound: float) -> float:
    """Returns the median, but no more than f+2 votes reach. So f false votes and one honest accident cannot raise it.

    Among fewer than 2f+2 voters, the false votes could then hold it at zero. There it may also grow slowly from the
    present `bound`, and it is the plain median while that bound is zero.
    """
    negative = (voters - sum(histogram)) // 2
    limit = ranked(histogram, beyond_accident_quorum(f) - negative)
    if voters < accident_proof_quorum(f):
        limit = max(limit, RISE * bound or math.inf)
    return min(median(histogram, voters, f), limit)


def ranked(histogram: Sequence[int], rank: int) -> float:
    """Returns the length that the `rank`-th highest vote in the histogram stands for; rank 1 gives the longest.

    That is the length of the highest step at which the count of votes from the top reaches `rank`. If the count never
    does, the result is zero.
    """
    counts = zip(reversed(range(VOTES)), accumulate(reversed(histogram)), strict=True)
    return length_of(next((step for step, count in counts if count >= rank), 0))
