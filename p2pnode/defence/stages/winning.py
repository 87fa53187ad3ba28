"""Measures how much each member wins: how far it draws the sensitive weights its way, while the model follows."""

import numpy as np

from p2pnode.aggregation.reproducible import Array, distances_from, total


def winning(products: Array, momentum: Array, weights: Array, prior: Array) -> Array:
    """Returns the part of each clipped pull along the momentum, less that of the aggregate, as a share of the pull.

    A site with a higher rate or with larger batches leads where the others follow. The aggregate then moves that way
    too, and so excuses it. A pull that is shorter than the median one counts as a share of that.

    Args:
        products, momentum: the round's `Geometry` in the norm of the gradient sizes.
        weights: those of the robust mean, which was computed from the `prior`.
    """
    kept = weights / prior
    kept /= kept.max()
    pulls = kept * distances_from(products, weights)
    lengths = np.maximum(pulls, np.sort(pulls)[len(pulls) // 2]) * np.sqrt(momentum[-1])
    forward = total(weights * momentum[:-1])
    ahead = np.clip(kept * (momentum[:-1] - forward) - np.maximum(forward, 0), -lengths, lengths)
    shares: Array = np.divide(ahead, lengths, out=np.zeros_like(lengths), where=lengths > 0)
    return shares
