"""Clips the pulls of a Huber mean in two further norms, since an attacker can spend its whole length on a few weights.

Each norm multiplies the coordinates by scales, and takes one more pass over the updates. The *gradient sizes* stress
the weights to which the loss is sensitive. The *heading* stresses the weights that move fastest. An attacker that
pushes a few weights makes these the fastest, also if no site has a gradient for them.
"""

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from p2pnode.aggregation.huber import HUBER_STEPS, Presence, alignment, group_pulls, most_central
from p2pnode.aggregation.reproducible import Array, clipping, distances_from, total
from p2pnode.arrays import scratch
from p2pnode.arrays.vectors import Vector
from p2pnode.defence.updates import Updates

SIZES_ROOM, HEADING_ROOM = 1.5, 2.0
"""In each further norm, a pull may be so many times as long as the (f+1)-th longest.

A site that alone has some classes needs all of the first room, and one that alone has a feature all of the second.
"""

HEADING_LENGTH_MIN = 1000
"""A model with fewer parameters is not clipped along its heading.

There, an honest site that alone has a feature spends much of its length on one weight, just as an attacker would.
"""


LEFT_MIN = 0.25
"""The further norms of `clipped_again` leave at least this share of the weight.

Attackers have a say in these norms, and may turn them against honest points. Their own weights then grow at most
fourfold, so their Euclidean pull stays bounded.
"""

OUTWEIGHED = 0.75
"""Among few points, a norm's room shrinks until f pulls that fill it have only this share of the others' strength."""


class Norm(NamedTuple):
    """A further norm in which pulls are clipped.

    Args:
        products: the (q, q) inner products of the points in this norm.
        room: a pull may be so many times as long as the (f+1)-th longest.
    """

    products: Array
    room: float


def heading_norm(updates: Updates, huber: Array) -> Norm | None:
    """Returns the norm whose scales are the mean with the weights `huber`, plus any outer momentum of the round."""
    if not updates.f or updates.form.length < HEADING_LENGTH_MIN:
        return None
    mean = updates.mean(huber)

    def heading(span: slice, out: Vector) -> None:
        mean.reader()(span, out)
        if updates.momentum is not None:
            out += (part := updates.momentum[span.start :][: len(out)])
            scratch.touched(part)

    return Norm(updates.geometry(heading).products, HEADING_ROOM)


def sizes_norm(updates: Updates) -> Norm | None:
    """Returns the norm whose scales are the median gradient sizes, if most members state any."""
    return Norm(updates.sized.products, SIZES_ROOM) if updates.f and updates.sized else None


def clipped_again(
    weights: Array, norms: Sequence[Norm | None], f: int, prior: Array, presence: Presence = 1.0
) -> Array:
    """Returns the weights of a Huber mean after its pulls were also clipped in further norms.

    Args:
        weights: those of the Huber mean in the Euclidean norm.
        norms: each weight gets the lowest factor that any of them asks for. None is a norm that the round lacks.
        f: the number of points that may be Byzantine. It must be at least 1 if there is a further norm.
        prior: the weights in a plain mean, from which `weights` were computed.
        presence: see `Presence`.
    """
    factors = np.ones(len(weights))
    for norm in filter(None, norms):
        factors = np.minimum(factors, _further_clipping(weights, norm, f, prior, presence))
    return _cut(weights, factors)


def _further_clipping(weights: Array, norm: Norm, f: int, prior: Array, presence: Presence) -> Array:
    """Returns the factors on the weights after which no pull exceeds its room in this norm.

    The same limit applies to the pulls of groups; see `floored_huber_weights`. The pulls are measured from the
    resulting mean. From the given one, the honest pulls would grow with the distance by which an attacker has moved it,
    and so would the attacker's room.
    """
    products, room = norm.products, min(norm.room, max(1.0, OUTWEIGHED * (len(prior) - f) / f))
    kept, mean = weights / prior, most_central(products, f)
    for _ in range(HUBER_STEPS):
        distances = distances_from(products, mean)
        pulls = kept * distances
        factors = clipping(pulls, room * np.sort(presence * pulls)[-1 - f])
        if f > 1:
            groups = group_pulls(alignment(products, mean, distances), factors * pulls, f)
            factors *= clipping(groups, room * np.sort(presence * groups)[-1 - f])
        before, mean = mean, _cut(weights, factors)
        if mean.tobytes() == before.tobytes():
            break
    return factors


def _cut(weights: Array, factors: Array) -> Array:
    """Returns the weights times the factors, scaled to the sum 1. The factors are raised to leave `LEFT_MIN`."""
    if factors[factors.argmin()] == 1:
        return weights
    if (left := total(lowered := weights * factors)) < LEFT_MIN:
        left = total(lowered := weights * (factors + (1 - factors) * ((LEFT_MIN - left) / (1 - left))))
    return lowered / left
