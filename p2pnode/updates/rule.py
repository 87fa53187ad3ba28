"""Applies an aggregation rule to encoded updates, with the same bits on every machine.

A first pass over the updates takes their inner products. Clipping, mixing and the weights of a robust mean follow from
these alone. A second pass adds the updates up. No update is ever decoded whole.
"""

from collections.abc import Callable, Mapping, Sequence
from functools import partial

import numpy as np

from p2pnode.aggregation import influence, reproducible
from p2pnode.aggregation.reproducible import (
    Array,
    PlainPreAggregation,
    PlainRule,
    clipping,
    product,
    squared_distances,
    total,
)
from p2pnode.aggregation.weight_cap import weight_cap
from p2pnode.arrays.vectors import Vector
from p2pnode.protocols.committee import all_but_faulty, honest_majority_quorum, one_honest_quorum
from p2pnode.protocols.header import PeerId
from p2pnode.updates import kernels
from p2pnode.updates.codecs.codec import Bytes
from p2pnode.updates.outer_step import Products
from p2pnode.updates.payload import Reader, UpdateFormat

SAMPLED_MAX = 2048
"""Coordinates from which the shares under a rule on single coordinates are estimated. The model never depends on it."""

_WEIGHTS = {
    "geometric-median": reproducible.median_weights,
    "group-huber-mean": reproducible.group_huber_weights,
    "narrow-huber-mean": reproducible.narrow_huber_weights,
}


def counted(active: Mapping[PeerId, bool], f: int, revision: int) -> list[PeerId]:
    """The members whose updates go into a round's rule: more than 2f, or none. Those that are not `active` abstain.

    The honest ones must be a majority, but f members must have no veto. So if more than f are active, abstainers fill
    them up to 2f+1, with what they sent. A further abstainer thus changes nothing. In revision 1 it could stop a round.
    """
    members = [member for member in sorted(active) if active[member]]
    needed = honest_majority_quorum(f)
    if len(members) >= needed:
        return members
    if revision == 1:
        return sorted(active) if len(active) >= needed and len(members) >= all_but_faulty(len(active), f) else []
    filled = members + [member for member in sorted(active) if not active[member]]
    return sorted(filled[:needed]) if len(members) >= one_honest_quorum(f) and len(filled) >= needed else []


def capped_weights(samples: Sequence[int], f: int) -> Array:
    """Weights of sum 1 in proportion to these numbers ≥ 1, of which f may be false. They are cut at `weight_cap`."""
    cap = weight_cap(samples, f)
    weights = np.array([float(min(number, cap)) for number in samples])
    return weights / total(weights)


class Aggregate:
    """The outcome of a rule for q > 2f valid updates, as a `Direction`.

    Args:
        rule: one that passed `require_reproducible`.
        prior: (q,) > 0 of sum 1, the weights in a plain mean. Rules on single coordinates need equal ones.
        momentum: if the aggregate is a weighted sum, the first pass also gives its `products` with this.

    Attributes:
        usual_length: the median length of the updates. It lies between those of two honest ones.
        distances: (q,), from the aggregate; for rules on single coordinates, from the Huber mean.
    """

    def __init__(
        self,
        form: UpdateFormat,
        payloads: Sequence[Bytes],
        rule: PlainRule,
        f: int,
        prior: Array,
        momentum: Vector | None = None,
    ) -> None:
        self._form, self._payloads, self._prior = form, payloads, prior
        q, name = len(payloads), rule.name
        self._trimmed = {"trimmed-mean": f, "median": (q - 1) // 2}.get(name)
        whole = form.products(payloads, momentum if self._trimmed is None else None)
        given = whole[:q, :q]
        self.usual_length = float(np.sqrt(np.sort(given.diagonal())[q // 2]))

        self._points, products = np.eye(q), given
        for part in rule.before:
            self._points = product(_pre_aggregation(part, products, f, prior), self._points)
            products = product(product(self._points, given), self._points.T)
        weigh = _WEIGHTS.get(name, reproducible.huber_weights)
        of_points = prior if name == "mean" else weigh(products, f, prior)
        self._weights = total(self._points * of_points[:, None])

        self.distances = reproducible.distances_from(given, self._weights)
        self.products: Products | None = None
        if self._trimmed is not None:
            self._sampled = np.sort(
                np.random.default_rng(0).choice(form.length, min(SAMPLED_MAX, form.length), replace=False)
            )
            self._sample, self._outcome = np.empty((q, len(self._sampled))), np.full(len(self._sampled), np.nan)
        elif momentum is not None:
            along = total(whole[:q] * self._weights[:, None])
            self.products = Products(
                max(0.0, float(total(along[:q] * self._weights))), float(along[q]), float(whole[q, q])
            )

    @property
    def shares(self) -> Array:
        """(q,), each update's weight relative to its prior.

        For rules that trim coordinates it is an estimate by `influence.weights`, and NaN until all spans were read.
        """
        if self._trimmed is None:
            return self._weights / self._prior
        if not self._trimmed:  # a plain mean of the points
            return total(self._points)
        if np.isnan(self._outcome).any():
            return np.full(len(self._payloads), np.nan)
        return np.maximum(influence.weights(self._sample, self._outcome), 0)

    def reader(self) -> Callable[[slice, Vector], None]:
        reader = Reader(self._form, self._payloads)
        if self._trimmed is None:
            return lambda span, out: reader.weighted_sum(span, self._weights, out)
        memory = np.empty((2, len(self._payloads) * min(kernels.CHUNK, kernels.padded(self._form.length))), np.float32)
        return partial(self._trimmed_means, reader, self._trimmed, memory)

    def _trimmed_means(self, reader: Reader, trimmed: int, memory: Vector, span: slice, means: Vector) -> None:
        q = len(self._payloads)
        for part in kernels.chunks(span.stop - span.start):
            chunk, out = slice(span.start + part.start, span.start + part.stop), means[part.start :][: kernels.CHUNK]
            rows, points = (one[: q * len(out)].reshape(q, -1) for one in memory)
            reader.decode(chunk, rows)
            for weights, point in zip(self._points, points, strict=True):
                kernels.weighted_sum(rows, weights, point)
            kernels.trimmed_mean(points, trimmed, out)
            here = slice(*self._sampled.searchsorted([chunk.start, chunk.stop]))
            columns = self._sampled[here] - chunk.start
            self._sample[:, here], self._outcome[here] = rows[:, columns], out[columns]


def _pre_aggregation(part: PlainPreAggregation, products: Array, f: int, prior: Array) -> Array:
    """(q, q), the weights of the old points in each new one; see `p2pnode.aggregation.rules.pre_aggregation`."""
    q = len(products)
    if part.name == "nnm":
        nearest = np.argsort(squared_distances(products) - np.eye(q), kind="stable")[:, : q - f]
        weights = np.zeros((q, q))
        np.put_along_axis(weights, nearest, prior[nearest], axis=1)
        return weights / total(weights.T)[:, None]
    lengths = np.sqrt(np.maximum(products.diagonal(), 0))
    if part.name == "arc":
        return np.diag(clipping(lengths, np.sort(lengths)[-1 - 2 * f * (q - f) // q]))
    assert part.radius is not None
    return np.diag(clipping(lengths, float(part.radius)))
