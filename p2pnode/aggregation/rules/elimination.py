"""These rules drop the f vectors that are farthest from a reference, and average the rest.

The reference is zero for gradient elimination, the model at the start of the round for comparative elimination, and the
node's own vector for the nearest-neighbour rule. The error of the first two is bounded only by the length of the honest
vectors. So use them for gradients near a common minimum, or for models near a common start.
"""

import numpy as np
from torch import Tensor

from p2pnode.aggregation.rules.points import Array, RuleResult, WeightedPoints


def gradient_elimination(points: WeightedPoints, f: int) -> RuleResult:
    """Drop the f longest of the points, and return the mean of the others.

    Source: CGE, arXiv 2101.12316, which takes their sum.
    """
    return _mean_of_least(points, points.squared_norms, f)


def comparative_elimination(points: WeightedPoints, f: int, centre: Tensor) -> RuleResult:
    """Drop the f points that are farthest from `centre`, and return the mean of the others.

    `centre` is the model at the start of the round, of shape (d,).

    Source: CE, arXiv 2108.11769. For q points, its theory also requires f/(q−f) ≤ μ/(3L) of the cost functions.
    """
    return _mean_of_least(points, points.squared_from(centre), f)


def nearest_neighbour(points: WeightedPoints, f: int, own: int) -> RuleResult:
    """Drop the f points that are farthest from the node's own point, whose index is `own`, and return the others' mean.

    The own point is always kept, and of two equally far points the one with the lower index. The result is no farther
    from the own point than the farthest honest point is.

    Source: MoNNA, arXiv 2209.10931, which calls the rule NNA and applies it to n−f points.
    """
    distances = points.squared_from(points.vectors[own])
    distances[own] = -1
    return _mean_of_least(points, distances, f)


def _mean_of_least(points: WeightedPoints, lengths: Array, f: int) -> RuleResult:
    """Drop the f points with the largest `lengths`, and return the mean of the others. Ties keep the lower index."""
    return points.mean_of(np.argsort(lengths, kind="stable")[: len(points) - f].tolist())
