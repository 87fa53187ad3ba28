"""Clips or mixes a round's updates before the rule sees them, as `aggregation.rules.pre_aggregation` defines it.

Each such step is a (q, q) matrix, whose row i holds the weights of the old vectors in the new vector i. So the new
inner products follow without another pass over the updates.
"""

from collections.abc import Callable, Sequence
from typing import TypeAlias

import numpy as np

from p2pnode.aggregation.reproducible import Array, clipping, product, squared_distances, total
from p2pnode.defence.updates import MixedUpdates, Updates

Mixing: TypeAlias = Callable[[Array, int, Array], Array]
"""Returns the matrix of a step, from the vectors' inner products, f, and their weights in a plain mean."""


def mixed(sent: Updates, steps: Sequence[Mixing]) -> Updates:
    """Returns the updates after these steps."""
    updates, matrix = sent, np.eye(len(sent.members))
    for step in steps:
        matrix = product(step(updates.euclidean.products, sent.f, sent.prior), matrix)
        updates = MixedUpdates.of(sent, matrix)
    return updates


def nearest_neighbours(products: Array, f: int, prior: Array) -> Array:
    # Subtracting the identity puts each vector first among its own neighbours. The stable sort breaks ties alike on
    # every machine.
    q = len(products)
    nearest = np.argsort(squared_distances(products) - np.eye(q), kind="stable")[:, : q - f]
    weights = np.zeros((q, q))
    np.put_along_axis(weights, nearest, prior[nearest], axis=1)
    return weights / total(weights.T)[:, None]


def clipped_lengths(radius: float | None, products: Array, f: int, prior: Array) -> Array:
    """Shortens the vectors to the radius. Without one, it is adaptive robust clipping (ARC)."""
    lengths, q = np.sqrt(np.maximum(products.diagonal(), 0)), len(products)
    return np.diag(clipping(lengths, np.sort(lengths)[-1 - 2 * f * (q - f) // q] if radius is None else radius))
