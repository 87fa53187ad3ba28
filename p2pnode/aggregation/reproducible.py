"""Computes the weights of robust means from the points' inner products, with the same bits on every machine.

IEEE 754 fixes the result of each sum, product, quotient and square root. It does not fix the order in which `sum` or a
matrix product adds, so this module uses neither. Its loops have a fixed number of steps, or end at a fixed point.

Throughout, q is the number of points, such as a round's updates, and f of them may be Byzantine.
"""

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

Array = NDArray[np.float64]

HUBER_STEPS = 12
"""The number of reweighting iterations that compute a Huber mean.

With q points of which f are Byzantine, each iteration leaves about f/(q−f) of the remaining error.
"""

MEDIAN_STEPS = 50
"""The number of iterations of Weiszfeld's algorithm for the geometric median, which starts from the Huber mean."""

LEFT_MIN = 0.25
"""The further norms of `clipped_again` leave at least this share of the weight.

Attackers have a say in these norms, and may turn them against honest points. Their own weights then grow at most
fourfold, so their Euclidean pull stays bounded.
"""

_OUTWEIGHED = 0.75
"""Among few points, a norm's room shrinks until f pulls that fill it have only this share of the others' strength."""

_SMOOTHING = 1e-6
"""The smallest distance that Weiszfeld's algorithm divides by, as a share of the (f+1)-th largest distance from the
Huber mean.
"""


class Norm(NamedTuple):
    """A further norm in which pulls are clipped.

    Args:
        products: the (q, q) inner products of the points in this norm.
        room: a pull may be so many times as long as the (f+1)-th longest.
    """

    products: Array
    room: float


class PlainPreAggregation(NamedTuple):
    """A step that changes the updates before the aggregation rule sees them, described by plain values.

    Args:
        name: the name of the step: "arc", "nnm" or "clip".
        radius: the norm to which "clip" shortens each longer update. The other steps have none.
    """

    name: str
    radius: float | None = None


class PlainRule(NamedTuple):
    """The description of an aggregation rule by plain values: its name, and the steps that run before it.

    The trusted core takes rules in this form, so that it needs neither the registry of rules nor plug-ins.

    Args:
        name: the name of the rule without its pre-aggregations, such as "trimmed-mean".
        before: the pre-aggregations, in the order in which they run.
    """

    name: str
    before: tuple[PlainPreAggregation, ...] = ()


def total(values: Array) -> Array:
    """Returns the sum over the first axis, added strictly from first to last, so that every machine gets the same
    bits.
    """
    summed: Array = np.add.accumulate(values)[-1]
    return summed


def product(left: Array, right: Array) -> Array:
    """Returns the matrix product of the shapes (m, k) and (k, q), added in a fixed order, so that every machine gets
    the same bits.
    """
    return total(left.T[:, :, None] * right[:, None, :])


def squared_distances(products: Array) -> Array:
    """Returns the (q, q) matrix of squared Euclidean distances between q points, from the matrix of their inner
    products.
    """
    norms = products.diagonal()
    squared: Array = np.maximum((norms[:, None] + norms) - (products + products.T), 0)
    return squared


def huber_weights(products: Array, f: int, prior: Array) -> Array:
    """Returns each point's weight in the Huber mean, a robust mean on which the f farthest points pull only as hard as
    the next one.

    The weights have the shape (q,) and add up to 1. This is Huber's estimator of location (Annals of Mathematical
    Statistics 35, 1964), or the fixed point of centred clipping (arXiv 2012.10333). Its clipping radius is the (f+1)-th
    largest distance from the mean, so it lies between the distances of two honest points. All but f points count in
    full, and with f = 0 the result is the plain mean.

    The iteration starts at the point with the smallest such radius. That point is within three times the honest points'
    radius of their centre, however far the others are.

    Args:
        products: the (q, q) inner products of q > 2f points. If no point is far from the others, −½ times their squared
            distances serve as well.
        f: the number of points that may be Byzantine.
        prior: the points' positive weights in a plain mean, of shape (q,).
    """
    if not f:
        return prior / total(prior)
    weights = _most_central(products, f)
    for _ in range(HUBER_STEPS):
        distances = distances_from(products, weights)
        weights = _reweighted(prior, distances, np.sort(distances)[-1 - f])
    return weights


def group_huber_weights(products: Array, f: int, prior: Array) -> Array:
    """Returns each point's weight in a Huber mean in which points that pull in the same direction share one limit on
    their pull.

    A point's pull is its distance from the mean, clipped to a radius. In the plain Huber mean, f equal Byzantine points
    pull f times as hard as the farthest honest one. But h honest updates from different data are nearly orthogonal, and
    add up to √h lengths or less. So two attackers can cancel ten sites. Two changes prevent that:

    - The radius is the 2f-th largest distance, so f far points cannot raise it to that of the farthest honest one. It
      is at least the (f+1)-th smallest, and so still lies between the distances of two honest points.
    - A point's group pull is its own, plus that of the f−1 others that pull most in its direction. The f largest group
      pulls are cut to the next one. Among orthogonal points, f equal ones then pull like one, and any f like √f.

    Similar honest points count as a group, too. But this cut lowers only f weights, and more than f points are honest.
    No bound on the error is proven. The arguments are those of `huber_weights`, and for f ≤ 1 so is the result.
    """
    return _grouped(products, f, prior, 2 * f)


def narrow_huber_weights(products: Array, f: int, prior: Array) -> Array:
    """Returns each point's weight in a Huber mean that limits groups of aligned points, and clips at the (2f+1)-th
    largest distance.

    It differs from `group_huber_weights` only in that radius, for this reason. Byzantine points choose their own
    distances, and can steer the cut of groups onto f honest points, which then lie far from the mean. The 2f-th largest
    distance belongs to one of these 2f points. With that radius, the Byzantine points pull harder the farther they have
    drawn the mean, and training can diverge. With the next smaller distance as the radius, they cannot choose all the
    distances from the radius up. No bound on the error is proven.
    """
    return _grouped(products, f, prior, 2 * f + 1)


def floored_huber_weights(products: Array, f: int, prior: Array) -> Array:
    """Returns the weights of `narrow_huber_weights` with a radius that copies of one honest point cannot shrink.

    If f Byzantine points copy an honest one, and q ≤ 3f+1, these f+1 points are the nearest to the mean, and set its
    radius. The mean then moves onto them, and all other sites are ignored. So the radius is at least half of a typical
    distance between points: each point's distance to its (f+1)-th nearest neighbour, and of these the (f+1)-th
    smallest. That is no more than the distance of two honest points.
    """
    neighbour = min(f + 1, len(prior) - f - 1)
    typical = np.sqrt(np.sort(np.sort(squared_distances(products))[:, neighbour])[f])
    return _grouped(products, f, prior, 2 * f + 1, typical / 2)


def _grouped(products: Array, f: int, prior: Array, rank: int, least: float = 0.0) -> Array:
    """Returns each point's weight in a Huber mean that limits the joint pull of aligned points; see
    `group_huber_weights`.

    The clipping radius is the `rank`-th largest distance from the mean, but at least the (f+1)-th smallest, and at
    least `least`.
    """
    if f <= 1:
        return huber_weights(products, f, prior)
    weights = _most_central(products, f)
    for _ in range(HUBER_STEPS):
        distances = distances_from(products, weights)
        factors = clipping(distances, max(least, np.sort(distances)[max(f, len(prior) - rank)]))
        groups = _group_pulls(_alignment(products, weights, distances), factors * distances, f)
        weights = _reweighted(prior * factors, groups, np.sort(groups)[-1 - f])
    return weights


def _group_pulls(alignment: Array, pulls: Array, f: int) -> Array:
    """Returns each point's pull, plus what the f−1 others that pull most in its direction add there. It needs f ≥ 2."""
    return pulls + total(np.sort(alignment * pulls)[:, 1 - f :].T)


def clipped_again(weights: Array, norms: Sequence[Norm], f: int, prior: Array) -> Array:
    """Returns the weights of a Huber mean after its pulls were also clipped in further norms.

    Args:
        weights: those of the Huber mean in the Euclidean norm.
        norms: each weight gets the lowest factor that any of them asks for.
        f: the number of points that may be Byzantine. It must be at least 1 if there is a further norm.
        prior: the weights in a plain mean, from which `weights` were computed.
    """
    factors = np.ones(len(weights))
    for norm in norms:
        factors = np.minimum(factors, _further_clipping(weights, norm, f, prior))
    return _cut(weights, factors)


def _further_clipping(weights: Array, norm: Norm, f: int, prior: Array) -> Array:
    """Returns the factors on the weights after which no pull exceeds its room in this norm.

    The same limit applies to the pulls of groups; see `group_huber_weights`. The pulls are measured from the resulting
    mean. From the given one, the honest pulls would grow with the distance by which an attacker has moved it, and so
    would the attacker's room.
    """
    products, room = norm.products, min(norm.room, max(1.0, _OUTWEIGHED * (len(prior) - f) / f))
    kept, mean = weights / prior, _most_central(products, f)
    for _ in range(HUBER_STEPS):
        distances = distances_from(products, mean)
        pulls = kept * distances
        factors = clipping(pulls, room * np.sort(pulls)[-1 - f])
        if f > 1:
            groups = _group_pulls(_alignment(products, mean, distances), factors * pulls, f)
            factors *= clipping(groups, room * np.sort(groups)[-1 - f])
        before, mean = mean, _cut(weights, factors)
        if np.array_equal(mean, before):
            break
    return factors


def _cut(weights: Array, factors: Array) -> Array:
    """Returns the weights times the factors, scaled to the sum 1. The factors are raised to leave `LEFT_MIN`."""
    if factors.min() == 1:
        return weights
    if (left := total(weights * factors)) < LEFT_MIN:
        factors = factors + (1 - factors) * ((LEFT_MIN - left) / (1 - left))
    return weights * factors / total(weights * factors)


def median_weights(products: Array, f: int, prior: Array) -> Array:
    """Returns the weights with which the points add up to their geometric median, given their inner products.

    It uses the smoothed Weiszfeld algorithm of RFA (arXiv 1912.13445). The arguments are those of `huber_weights`.
    """
    weights = huber_weights(products, f, prior)
    least = _SMOOTHING * np.sort(distances_from(products, weights))[-1 - f]
    for _ in range(MEDIAN_STEPS if least else 0):
        weights = _reweighted(prior, distances_from(products, weights), least)
    return weights


def clipping(lengths: Array, radius: float) -> Array:
    """Returns for each length the factor that shortens it to `radius`, or 1 if it is not longer than that."""
    return np.divide(radius, lengths, out=np.ones_like(lengths), where=lengths > radius)


def _most_central(products: Array, f: int) -> Array:
    """Returns one-hot weights that select the most central point: the one that has all but f points within the smallest
    radius.
    """
    weights: Array = np.eye(len(products))[np.argmin(np.sort(squared_distances(products))[:, -1 - f])]
    return weights


def _alignment(products: Array, weights: Array, distances: Array) -> Array:
    """Returns the (q, q) cosines between the directions in which the points lie, as seen from their weighted sum.

    `products` are the points' inner products, and `distances` their distances from that sum. Negative cosines and the
    diagonal are set to 0, as are the cosines of a point that lies at the sum.
    """
    along = total(products * weights[:, None])
    centred = products - (along[:, None] + along) + total(weights * along)
    lengths = distances[:, None] * distances
    np.fill_diagonal(lengths, 0)
    cosines: Array = np.divide(np.clip(centred, 0, lengths), lengths, out=np.zeros_like(lengths), where=lengths > 0)
    return cosines


def _reweighted(prior: Array, distances: Array, radius: float) -> Array:
    """Returns the weights of one reweighting step, of sum 1: `prior`, times radius/distance for each point beyond the
    radius.
    """
    weights = prior * clipping(distances, radius)
    return weights / total(weights)


def distances_from(products: Array, weights: Array) -> Array:
    """Returns each point's Euclidean distance from the weighted sum of all points, given their inner products.

    With the inner products G and the weights w, it uses ‖Σ wⱼ·xⱼ − xᵢ‖² = Gᵢᵢ − 2(Gw)ᵢ + wᵀGw. In this formula, a far
    point of small weight adds only small terms. In a formula on squared distances it would add huge terms that cancel,
    and their rounding would let an attacker choose the honest points' distances.
    """
    along = total(products * weights[:, None])
    distances: Array = np.sqrt(np.maximum(products.diagonal() - 2 * along + total(weights * along), 0))
    return distances
