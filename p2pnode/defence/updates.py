"""Gives a rule the inner products and the weighted means of a round's encoded updates.

The weights of a robust mean follow from inner products alone, and a last pass adds the updates up. So no update is ever
decoded as a whole, which saves memory.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, fields
from functools import cached_property
from typing import Any, NamedTuple, Self

import numpy as np

from p2pnode.aggregation.gradient_sizes import Codes, Statements, WeightSizes
from p2pnode.aggregation.reproducible import Array, distances_from, total
from p2pnode.arrays.vectors import Vector
from p2pnode.defence.stages.outer_step import Products
from p2pnode.protocols.header import PeerId
from p2pnode.updates.codecs.codec import Bytes
from p2pnode.updates.payload import Reader, Scales, UpdateFormat


class Geometry(NamedTuple):
    """The inner products of a round's q updates, in one norm.

    Args:
        products: those of the updates with each other, of shape (q, q).
        momentum: the q products of the updates with the outer momentum, and then its own with itself. They are zeros
            if there is no momentum.
    """

    products: Array
    momentum: Array


@dataclass(frozen=True, eq=False)
class Updates:
    """All that a rule knows of one round. It is valid only until the model moves, which changes the momentum.

    Args:
        form: the format in which the updates are encoded.
        members: the senders of the q > 2f updates.
        payloads: their valid, encoded updates.
        prior: their weights in a plain mean, of shape (q,), positive and of sum 1.
        f: the number of updates that may be Byzantine.
        step: the number of the round, counted from 0.
        steps: the number of rounds in the run.
        momentum: the outer momentum, if the round uses it.
        stated: the senders' gradient sizes, if the network sends any.
        verdicts: the judges' median opinion of each sender; see `verdict`.
    """

    form: UpdateFormat
    members: Sequence[PeerId]
    payloads: Sequence[Bytes]
    prior: Array
    f: int
    step: int
    steps: int
    momentum: Vector | None
    stated: Statements | None
    verdicts: Codes

    @cached_property
    def euclidean(self) -> Geometry:
        return self.geometry(None, self.momentum)

    @cached_property
    def sizes(self) -> WeightSizes | None:
        """The median gradient sizes, or None if most members state none."""
        return None if self.stated is None else self.stated.median(self.members)

    @cached_property
    def sized(self) -> Array | None:
        """The inner products of the updates in the norm of these sizes."""
        return None if self.sizes is None else self.geometry(self.sizes.read).products

    @property
    def usual_length(self) -> float:
        """The median Euclidean norm of the updates. It lies between the norms of two honest updates."""
        return float(np.sqrt(np.sort(self.euclidean.products.diagonal())[len(self.members) // 2]))

    def geometry(self, scales: Scales | None, momentum: Vector | None = None) -> Geometry:
        """Takes one pass over the updates, and returns their inner products in the norm of these scales."""
        whole, q = self.form.products(self.payloads, momentum, scales), len(self.members)
        return Geometry(whole[:q, :q], np.zeros(q + 1) if momentum is None else whole[:, q])

    def mean(self, weights: Array) -> Aggregate:
        return Aggregate(self, weights)

    @property
    def shortening(self) -> Array:
        """The factor by which each update differs from its payload."""
        return np.ones(len(self.members))


@dataclass(frozen=True, eq=False)
class ChangedUpdates(Updates):
    """Shows a rule a linear function of the updates that were `sent`, without a further pass over them."""

    sent: Updates

    @classmethod
    def of(cls, sent: Updates, **change: Array) -> Self:
        values: dict[str, Any] = {one.name: getattr(sent, one.name) for one in fields(Updates)} | change
        return cls(**values, sent=sent)

    @cached_property
    def sizes(self) -> WeightSizes | None:
        return self.sent.sizes

    def sent_geometry(self, scales: Scales | None, momentum: Vector | None) -> Geometry:
        return self.sent.euclidean if scales is None else self.sent.geometry(scales, momentum)


@dataclass(frozen=True, eq=False)
class ShortenedUpdates(ChangedUpdates):
    """Each update is multiplied by one of the q `factors`."""

    factors: Array

    def geometry(self, scales: Scales | None, momentum: Vector | None = None) -> Geometry:
        products, along = self.sent_geometry(scales, momentum)
        return Geometry(self.factors[:, None] * products * self.factors, np.append(self.factors, 1) * along)

    def mean(self, weights: Array) -> Aggregate:
        return self.sent.mean(self.factors * weights)

    @property
    def shortening(self) -> Array:
        return self.factors * self.sent.shortening


class Pulls:
    """A member's clipped pull is its update minus the mean with these `weights`, times its share in `kept`."""

    def __init__(self, updates: Updates, weights: Array, kept: Array) -> None:
        self.updates, self.weights, self.kept = updates, weights, kept
        self._folded: dict[Callable[[Updates], Vector], Vector] = {}

    def folded(self, fold: Callable[[Updates], Vector]) -> Vector:
        """Returns the folded updates. Judges that share a fold share this pass."""
        if fold not in self._folded:
            self._folded[fold] = fold(self.updates)
        return self._folded[fold]


class Aggregate:
    """A weighted mean of updates. It is a `Direction`, whose coordinates are computed only when they are read.

    Attributes:
        pulls: what a `Judge` needs of the round, if the rule has judges.
    """

    pulls: Pulls | None = None

    def __init__(self, updates: Updates, weights: Array) -> None:
        self.updates, self.weights = updates, weights

    @property
    def shares(self) -> Array:
        """The weight of each update, where 1 is its weight in a plain mean, and 0 means that it was ignored."""
        return self.weights / self.updates.prior

    @property
    def distances(self) -> Array:
        """The Euclidean distance of each update from the weighted mean."""
        return distances_from(self.updates.euclidean.products, self.weights)

    @property
    def products(self) -> Products | None:
        if self.updates.momentum is None:
            return None
        (products, momentum), weights = self.updates.euclidean, self.weights
        squared = float(total(total(products * weights[:, None]) * weights))
        return Products(max(0.0, squared), float(total(momentum[:-1] * weights)), float(momentum[-1]))

    def reader(self) -> Callable[[slice, Vector], None]:
        reader = Reader(self.updates.form, self.updates.payloads)
        return lambda span, out: reader.weighted_sum(span, self.weights, out)
