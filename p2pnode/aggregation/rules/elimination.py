"""Rules that drop the f farthest vectors: from zero, from the model of the round, or from the member's own vector.

The first two, gradient and comparative elimination, are bounded by the length of honest vectors alone. So use them for
gradients near a common minimum, or models near a common start.
"""

import numpy as np
from torch import Tensor

from p2pnode.aggregation.rules.points import Array, RuleResult, WeightedPoints


def gradient_elimination(points: WeightedPoints, f: int) -> RuleResult:
    """The mean of the q−f points of least norm. Source: CGE, arXiv 2101.12316, there a sum."""
    return _mean_of_least(points, points.squared_norms, f)


def comparative_elimination(points: WeightedPoints, f: int, centre: Tensor) -> RuleResult:
    """The mean of the q−f points nearest to `centre`, (d,), the model at the start of the round.

    Source: CE, arXiv 2108.11769. Its theory also requires f/(q−f) ≤ μ/(3L) of the cost functions.
    """
    return _mean_of_least(points, points.squared_from(centre), f)


def nearest_neighbour(points: WeightedPoints, f: int, own: int) -> RuleResult:
    """The mean of the q−f points nearest to point `own`, itself included; ties go to the lower index.

    It is no farther from the own point than the farthest honest point. Source: MoNNA, arXiv 2209.10931, NNA, q = n−f.
    """
    distances = points.squared_from(points.vectors[own])
    distances[own] = -1
    return _mean_of_least(points, distances, f)


def _mean_of_least(points: WeightedPoints, lengths: Array, f: int) -> RuleResult:
    return points.mean_of(np.argsort(lengths, kind="stable")[: len(points) - f].tolist())
