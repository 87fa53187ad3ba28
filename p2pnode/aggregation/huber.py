"""Computes Huber means and the geometric median of q points from their inner products, with the same bits everywhere.

A Huber mean limits each point's pull to a radius.
"""

import numpy as np

from p2pnode.aggregation.reproducible import Array, clipping, distances_from, squared_distances, total

HUBER_STEPS = 12
"""The number of reweighting iterations that compute a Huber mean.

With q points of which f are Byzantine, each iteration leaves about f/(q−f) of the remaining error.
"""

MEDIAN_STEPS = 50
"""The number of iterations of Weiszfeld's algorithm for the geometric median, which starts from the Huber mean."""

_SMOOTHING = 1e-6
"""The smallest distance that Weiszfeld's algorithm divides by, as a share of the (f+1)-th largest distance from the
Huber mean.
"""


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
    weights = most_central(products, f)
    for _ in range(HUBER_STEPS):
        distances = distances_from(products, weights)
        weights = reweighted(prior, distances, np.sort(distances)[-1 - f])
    return weights


def floored_huber_weights(products: Array, f: int, prior: Array) -> Array:
    """Returns each point's weight in the default's Huber mean, in which points that pull the same way share one limit.

    In the plain Huber mean, f equal Byzantine points pull f times as hard as the farthest honest one. But h honest
    updates from different data are nearly orthogonal, and add up to √h lengths or less. So two attackers can cancel ten
    sites. Here the f largest `group_pulls` are cut to the next one. Among orthogonal points, f equal ones then pull
    like one, and any f like √f. Similar honest points count as a group, too. But this cut lowers only f weights, and
    more than f points are honest. No bound on the error is proven.

    Byzantine points choose their own distances, and can steer the cut of groups onto f honest points, which then lie
    far from the mean. With one of these 2f distances as the radius, they would pull harder the farther they have drawn
    the mean, and training could diverge. So the radius is the (2f+1)-th largest distance, but at least the (f+1)-th
    smallest.

    If f Byzantine points copy an honest one, and q ≤ 3f+1, these f+1 points are the nearest to the mean, and set its
    radius. The mean then moves onto them, and all other sites are ignored. So the radius is at least half of a typical
    distance between points: each point's distance to its (f+1)-th nearest neighbour, and of these the (f+1)-th
    smallest. That is no more than the distance of two honest points.

    The arguments are those of `huber_weights`, and for f ≤ 1 so is the result.
    """
    if f <= 1:
        return huber_weights(products, f, prior)
    neighbour, rank = min(f + 1, len(prior) - f - 1), max(f, len(prior) - 2 * f - 1)
    typical = np.sqrt(np.sort(np.sort(squared_distances(products))[:, neighbour])[f])
    weights = most_central(products, f)
    for _ in range(HUBER_STEPS):
        distances = distances_from(products, weights)
        factors = clipping(distances, max(typical / 2, np.sort(distances)[rank]))
        groups = group_pulls(alignment(products, weights, distances), factors * distances, f)
        weights = reweighted(prior * factors, groups, np.sort(groups)[-1 - f])
    return weights


def median_weights(products: Array, f: int, prior: Array) -> Array:
    """Returns the weights with which the points add up to their geometric median, given their inner products.

    It uses the smoothed Weiszfeld algorithm of RFA (arXiv 1912.13445).
    """
    weights = huber_weights(products, f, prior)
    least = _SMOOTHING * np.sort(distances_from(products, weights))[-1 - f]
    for _ in range(MEDIAN_STEPS if least else 0):
        weights = reweighted(prior, distances_from(products, weights), least)
    return weights


def group_pulls(cosines: Array, pulls: Array, f: int) -> Array:
    """Returns each point's pull, plus what the f−1 others that pull most in its direction add there. It needs f ≥ 2."""
    return pulls + total(np.sort(cosines * pulls)[:, 1 - f :].T)


def alignment(products: Array, weights: Array, distances: Array) -> Array:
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


def most_central(products: Array, f: int) -> Array:
    """Returns one-hot weights that select the most central point: the one that has all but f points within the smallest
    radius.
    """
    weights = np.zeros(len(products))
    weights[squared_radii(products, f).argmin()] = 1
    return weights


def squared_radii(products: Array, f: int) -> Array:
    """Returns for each point the square of the radius within which it has all but f points."""
    return np.sort(squared_distances(products))[:, -1 - f]


def reweighted(prior: Array, distances: Array, radius: float) -> Array:
    """Returns the weights of one reweighting step, of sum 1: `prior`, times radius/distance for each point beyond the
    radius.
    """
    weights = prior * clipping(distances, radius)
    return weights / total(weights)
