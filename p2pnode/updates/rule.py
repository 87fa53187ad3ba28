"""Applies an aggregation rule to encoded updates, with the same bits on every machine.

A first pass over the updates takes their inner products. Clipping, mixing and the weights of a robust mean follow from
these alone. A second pass adds the updates up. No update is ever decoded whole.
"""

from collections.abc import Iterator, Mapping, Sequence
from fractions import Fraction

import numpy as np

from p2pnode.aggregation import contribution, reproducible
from p2pnode.aggregation.reproducible import Array, clipping, product, squared_distances, total
from p2pnode.aggregation.rule import PreAggregation, Rule
from p2pnode.protocols.header import PeerId
from p2pnode.updates import kernels
from p2pnode.updates.codecs.codec import Bytes
from p2pnode.updates.payload import UpdateFormat
from p2pnode.vectors import Vector

HEAVIEST_SHARE = Fraction(1, 3)
"""What any f members may weigh together: as much as among 3f+1 equal ones. Near a half, a rule's error has no bound."""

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
    if len(members) > 2 * f:
        return members
    if revision == 1:
        return sorted(active) if len(active) > 2 * f and len(members) >= len(active) - f else []
    filled = members + [member for member in sorted(active) if not active[member]]
    return sorted(filled[: 2 * f + 1]) if len(members) > f and len(filled) > 2 * f else []


def capped_weights(samples: Sequence[int], f: int) -> Array:
    """Weights of sum 1 in proportion to these numbers ≥ 1, of which f may be false.

    The numbers are cut at the highest cap with which no f members exceed `HEAVIEST_SHARE`. Where even equal members
    exceed it, all are equal.
    """
    ordered = sorted(samples, reverse=True)
    low, high = ordered[-1], ordered[0]
    while low < high:  # the share of the heaviest grows with the cap
        cap = (low + high + 1) // 2
        capped = [min(number, cap) for number in ordered]
        low, high = (cap, high) if sum(capped[:f]) <= HEAVIEST_SHARE * sum(capped) else (low, cap - 1)
    weights = np.array([float(min(number, low)) for number in samples])
    return weights / total(weights)


class Aggregate:
    """The outcome of a rule for q > 2f valid updates.

    Args:
        rule: one that passed `require_reproducible`.
        prior: (q,) > 0 of sum 1, the weights in a plain mean. Rules on single coordinates need equal ones.

    Attributes:
        usual_length: the median length of the updates. It lies between those of two honest ones.
        shares: (q,), each update's weight relative to its prior. For rules on single coordinates it is an estimate by
            `contribution.weights`, and NaN until all chunks were taken.
        distances: (q,), from the aggregate; for rules on single coordinates, from the Huber mean.
    """

    def __init__(self, form: UpdateFormat, payloads: Sequence[Bytes], rule: Rule, f: int, prior: Array) -> None:
        self._form, self._payloads = form, payloads
        q, name = len(payloads), rule.name.rpartition("+")[2]
        given = np.zeros((q, q))
        for _, rows in form.decoded(payloads):
            given += kernels.inner_products(rows)
        self.usual_length = float(np.sqrt(np.sort(given.diagonal())[q // 2]))

        self._points, products = np.eye(q), given
        for part in rule.before:
            self._points = product(_pre_aggregation(part, products, f, prior), self._points)
            products = product(product(self._points, given), self._points.T)
        weigh = _WEIGHTS.get(name, reproducible.huber_weights)
        of_points = prior if name == "mean" else weigh(products, f, prior)
        self._weights = total(self._points * of_points[:, None])
        self._trimmed = {"trimmed-mean": f, "median": (q - 1) // 2}.get(name)

        self.shares = self._weights / prior if self._trimmed is None else np.full(q, np.nan)
        self.distances = reproducible.distances_from(given, self._weights)

    def __iter__(self) -> Iterator[tuple[slice, Vector]]:
        """Each chunk, and its numbers in a new array of whole blocks."""
        return self._weighted_sums() if self._trimmed is None else self._trimmed_means(self._trimmed)

    def _weighted_sums(self) -> Iterator[tuple[slice, Vector]]:
        for chunk, rows in self._form.decoded(self._payloads):
            out = np.empty_like(rows[0])
            kernels.weighted_sum(rows, self._weights, out)
            yield chunk, out

    def _trimmed_means(self, trimmed: int) -> Iterator[tuple[slice, Vector]]:
        length = self._form.length
        sampled = np.sort(np.random.default_rng(0).choice(length, min(SAMPLED_MAX, length), replace=False))
        sample, outcome = np.empty((len(self._payloads), len(sampled))), np.empty(len(sampled))
        for chunk, rows in self._form.decoded(self._payloads):
            points, out = np.empty_like(rows), np.empty_like(rows[0])
            for weights, point in zip(self._points, points, strict=True):
                kernels.weighted_sum(rows, weights, point)
            kernels.trimmed_mean(points, trimmed, out)
            here = slice(*sampled.searchsorted([chunk.start, chunk.stop]))
            columns = sampled[here] - chunk.start
            sample[:, here], outcome[here] = rows[:, columns], out[columns]
            yield chunk, out
        self.shares = np.maximum(contribution.weights(sample, outcome), 0)


def _pre_aggregation(part: PreAggregation, products: Array, f: int, prior: Array) -> Array:
    """(q, q), the weights of the old points in each new one; see `p2pnode.aggregation.pre_aggregation`."""
    q = len(products)
    if part.name == "nnm":
        nearest = np.argsort(squared_distances(products) - np.eye(q), kind="stable")[:, : q - f]
        weights = np.zeros((q, q))
        np.put_along_axis(weights, nearest, prior[nearest], axis=1)
        return weights / total(weights.T)[:, None]
    lengths = np.sqrt(np.maximum(products.diagonal(), 0))
    if part.name == "arc":
        return np.diag(clipping(lengths, np.sort(lengths)[-1 - 2 * f * (q - f) // q]))
    radius = part.values.get("c", part.parameters[0].default)
    assert radius is not None
    return np.diag(clipping(lengths, float(radius)))
