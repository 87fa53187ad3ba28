"""Clips the pulls of a Huber mean in the norm of the gradient sizes, which stresses the loss's sensitive weights.

Adam spreads an honest update over all weights, while an attacker can spend its whole length on these few.
"""

import numpy as np

from p2pnode.aggregation.huber import HUBER_STEPS, alignment, group_pulls, most_central
from p2pnode.aggregation.reproducible import Array, clipping, distances_from, total

SIZES_ROOM = 1.5
"""A pull may be so many times as long as the (f+1)-th longest. A site that alone has some classes needs all of that."""

LEFT_MIN = 0.25
"""This norm leaves at least this share of the weight.

Attackers have a say in it, and may turn it against honest points. Their own weights then grow at most fourfold, so
their Euclidean pull stays bounded.
"""

OUTWEIGHED = 0.75
"""Among few points, the room shrinks until f pulls that fill it have only this share of the others' strength."""


def clipped_by_sizes(weights: Array, products: Array, f: int, prior: Array) -> Array:
    """Returns the weights of a Huber mean after which no pull exceeds its room in this norm.

    The same limit applies to the pulls of groups; see `floored_huber_weights`. The pulls are measured from the
    resulting mean. From the given one, the honest pulls would grow with the distance by which an attacker has moved it,
    and so would the attacker's room.

    Args:
        weights: those of the Huber mean in the Euclidean norm.
        products: the (q, q) inner products of the points in the norm of the sizes.
        f: the number of points that may be Byzantine, at least 1.
        prior: the weights in a plain mean, from which `weights` were computed.
    """
    room = min(SIZES_ROOM, max(1.0, OUTWEIGHED * (len(prior) - f) / f))
    kept, mean = weights / prior, most_central(products, f)
    for _ in range(HUBER_STEPS):
        distances = distances_from(products, mean)
        pulls = kept * distances
        factors = clipping(pulls, room * np.sort(pulls)[-1 - f])
        if f > 1:
            groups = group_pulls(alignment(products, mean, distances), factors * pulls, f)
            factors *= clipping(groups, room * np.sort(groups)[-1 - f])
        before, mean = mean, _cut(weights, factors)
        if mean.tobytes() == before.tobytes():
            break
    return mean


def _cut(weights: Array, factors: Array) -> Array:
    """Returns the weights times the factors, scaled to the sum 1. The factors are raised to leave `LEFT_MIN`."""
    if factors[factors.argmin()] == 1:
        return weights
    if (left := total(lowered := weights * factors)) < LEFT_MIN:
        left = total(lowered := weights * (factors + (1 - factors) * ((LEFT_MIN - left) / (1 - left))))
    return lowered / left
