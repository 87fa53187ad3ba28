"""Clips or mixes a round's updates before the rule sees them, as `aggregation.rules.pre_aggregation` defines it.

Each such step is a (q, q) matrix, whose row i holds the weights of the old vectors in the new vector i. So the new
inner products follow without another pass over the updates.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass

import numpy as np

from p2pnode.aggregation.reproducible import Array, clipping, product, squared_distances, total
from p2pnode.arrays.vectors import Vector
from p2pnode.defence.updates import Aggregate, ChangedUpdates, Geometry, Updates
from p2pnode.updates.payload import Scales

type Mixing = Callable[[Array, int, Array], Array]
"""Returns the matrix of a step, from the vectors' inner products, f, and their weights in a plain mean."""


@dataclass(frozen=True, eq=False)
class MixedUpdates(ChangedUpdates):
    """The updates are multiplied by a (q, q) `matrix`."""

    matrix: Array

    def geometry(self, scales: Scales | None, momentum: Vector | None = None) -> Geometry:
        products, along = self.sent_geometry(scales, momentum)
        with_momentum = np.append(total(self.matrix.T * along[:-1, None]), along[-1])
        return Geometry(product(product(self.matrix, products), self.matrix.T), with_momentum)

    def mean(self, weights: Array) -> Aggregate:
        return self.sent.mean(total(self.matrix * weights[:, None]))

    @property
    def shortening(self) -> Array:
        """Only the default rule asks for it, which may follow no step that mixes members."""
        return self.matrix.diagonal() * self.sent.shortening


def mixed(sent: Updates, steps: Sequence[Mixing]) -> Updates:
    """Returns the updates after these steps."""
    updates, matrix = sent, np.eye(len(sent.members))
    for step in steps:
        matrix = product(step(updates.euclidean.products, sent.f, sent.prior), matrix)
        updates = MixedUpdates.of(sent, matrix=matrix)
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
