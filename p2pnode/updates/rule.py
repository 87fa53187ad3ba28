"""Applies an aggregation rule to a round's encoded updates, with the same bits on every machine.

A first pass over the updates computes their inner products. Clipping, mixing and the weights of a robust mean follow
from these alone. A last pass adds the updates up. No update is ever decoded as a whole, which saves memory.

`sized-huber-mean` also clips in two further norms, whose inner products take one more pass each. Each norm multiplies
the coordinates by scales. The *gradient sizes* stress the weights to which the loss is sensitive. The *heading* is the
round's Huber mean, plus the outer momentum if the round uses it. It stresses the weights that move fastest. An attacker
that spends its whole length on a few weights makes these the fastest, also if no site has a gradient for them.
"""

from collections.abc import Callable, Mapping, Sequence
from functools import partial

import numpy as np

from p2pnode.aggregation import influence, reproducible
from p2pnode.aggregation.gradient_sizes import Statements
from p2pnode.aggregation.reproducible import (
    Array,
    Norm,
    PlainPreAggregation,
    PlainRule,
    clipping,
    product,
    squared_distances,
    total,
)
from p2pnode.aggregation.weight_cap import weight_cap
from p2pnode.arrays import scratch
from p2pnode.arrays.vectors import Vector
from p2pnode.protocols.committee import all_but_faulty, honest_majority_quorum, one_honest_quorum
from p2pnode.protocols.header import PeerId
from p2pnode.updates import kernels
from p2pnode.updates.accounts import Accounts, Geometry
from p2pnode.updates.codecs.codec import Bytes
from p2pnode.updates.outer_step import Products
from p2pnode.updates.payload import Reader, UpdateFormat

SAMPLED_MAX = 2048
"""The most coordinates that are sampled to estimate each update's weight in a trimmed mean or a median.

The estimate is only reported. The model never depends on it.
"""

SIZES_ROOM, HEADING_ROOM = 1.5, 2.0
"""In each further norm, a pull may be so many times as long as the (f+1)-th longest.

A site that alone has some classes needs all of the first room, and one that alone has a feature all of the second.
"""

HEADING_LENGTH_MIN = 1000
"""A model with fewer parameters is not clipped along its heading.

There, an honest site that alone has a feature spends much of its length on one weight, just as an attacker would.
"""

_WEIGHTS = {
    "geometric-median": reproducible.median_weights,
    "group-huber-mean": reproducible.group_huber_weights,
    "narrow-huber-mean": reproducible.narrow_huber_weights,
    "remembering-huber-mean": reproducible.floored_huber_weights,
    "sized-huber-mean": reproducible.floored_huber_weights,
}


def counted(active: Mapping[PeerId, bool], f: int, revision: int) -> list[PeerId]:
    """Returns the members whose updates a round aggregates, in sorted order: at least 2f+1 members, or none.

    The honest updates must be a majority of the rule's inputs, but f members must not be able to stop a round by
    abstaining. So if more than f members are active, but fewer than 2f+1, abstaining members fill the list up to 2f+1,
    with the updates that they sent. One more abstaining member thus changes nothing. In revision 1 it could stop a
    round.

    Args:
        active: for each member with an update in the round, whether it states that it trained. The others abstain.
        f: the number of Byzantine members that the network tolerates.
        revision: the revision of the rounds' arithmetic that the genesis states.
    """
    members = [member for member in sorted(active) if active[member]]
    needed = honest_majority_quorum(f)
    if len(members) >= needed:
        return members
    # A genesis of revision 1 keeps its old condition, so that its results stay the same.
    if revision == 1:
        return sorted(active) if len(active) >= needed and len(members) >= all_but_faulty(len(active), f) else []
    # Abstaining members are added in sorted order, so that all nodes choose the same ones. More than f members must be
    # active, so that at least one honest member has trained.
    filled = members + [member for member in sorted(active) if not active[member]]
    return sorted(filled[:needed]) if len(members) >= one_honest_quorum(f) and len(filled) >= needed else []


def capped_weights(samples: Sequence[int], f: int) -> Array:
    """Returns the members' weights in a mean, in proportion to their numbers of samples after these were capped.

    The weights add up to 1. Each number must be at least 1. Up to f numbers may be false, so all are first cut at
    `weight_cap`, which limits what any f members weigh together.
    """
    cap = weight_cap(samples, f)
    weights = np.array([float(min(number, cap)) for number in samples])
    return weights / total(weights)


class Aggregate:
    """The result of applying an aggregation rule to a round's q > 2f valid, encoded updates.

    The constructor computes the rule's weights from the updates' inner products. The aggregate's coordinates are
    computed only when the outer step reads them through `reader`; see `Direction`.

    Args:
        form: the format in which the updates are encoded.
        payloads: the q encoded updates.
        rule: the aggregation rule. It must have passed `p2pnode.config.consensus.require_reproducible`.
        f: the number of updates that may be Byzantine.
        prior: the updates' weights in a plain mean, of shape (q,), positive and of sum 1. The trimmed mean and the
            median need equal weights.
        momentum: the outer momentum, if the caller wants `products`. Without it, the accounts get only a sway.
        accounts: for a rule with a memory, the accounts, and the senders of the updates. The constructor enters the
            updates into them.
        stated: the gradient sizes that these senders have stated, if the network sends any.

    Attributes:
        usual_length: the median Euclidean norm of the updates. It lies between the norms of two honest updates.
        distances: each update's distance from the aggregate, of shape (q,). For the trimmed mean and the median, it is
            the distance from the Huber mean instead.
        products: the inner products of the aggregate and `momentum`. They are None without a momentum, and for the
            trimmed mean and the median, which are not weighted sums of the updates.
    """

    def __init__(
        self,
        form: UpdateFormat,
        payloads: Sequence[Bytes],
        rule: PlainRule,
        f: int,
        prior: Array,
        momentum: Vector | None = None,
        accounts: tuple[Accounts, Sequence[PeerId]] | None = None,
        stated: Statements | None = None,
    ) -> None:
        self._form, self._payloads, self._prior = form, payloads, prior
        q, name = len(payloads), rule.name
        self._trimmed = {"trimmed-mean": f, "median": (q - 1) // 2}.get(name)
        whole = form.products(payloads, momentum if self._trimmed is None else None)
        given = whole[:q, :q]
        self.usual_length = float(np.sqrt(np.sort(given.diagonal())[q // 2]))

        # Row i of `_points` holds the weights of the updates in the rule's input i. Each pre-aggregation is such a
        # matrix too, so the inputs' inner products follow without another pass over the updates.
        self._points, products = np.eye(q), given
        for part in rule.before:
            self._points = product(_pre_aggregation(part, products, f, prior), self._points)
            products = product(product(self._points, given), self._points.T)
        weigh = _WEIGHTS.get(name, reproducible.huber_weights)
        if accounts is None:
            of_points = prior if name == "mean" else weigh(products, f, prior)
        else:
            kept, members = accounts
            norms: list[Norm] = []
            plain, sized = Geometry(products, self._with_momentum(whole)), None
            if kept.is_sized and f and form.length >= HEADING_LENGTH_MIN:
                heading = partial(self._heading, total(self._points * weigh(products, f, prior)[:, None]), momentum)
                norms.append(Norm(self._geometry(form.products(payloads, scales=heading)).products, HEADING_ROOM))
            if kept.is_sized and f and stated is not None and (sizes := stated.median(members)) is not None:
                sized = self._geometry(form.products(payloads, momentum, sizes.read))
                norms.append(Norm(sized.products, SIZES_ROOM))

            def clipped(prior: Array) -> Array:
                return reproducible.clipped_again(weigh(products, f, prior), norms, f, prior)

            of_points = kept.weights(members, clipped, plain, sized, f, prior)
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

    def _heading(self, weights: Array, momentum: Vector | None, span: slice, out: Vector) -> None:
        """Writes a span of the updates' weighted sum, plus any momentum, into `out`."""
        Reader(self._form, self._payloads).weighted_sum(span, weights, out)
        if momentum is not None:
            out += (part := momentum[span.start :][: len(out)])
            scratch.touched(part)

    def _geometry(self, whole: Array) -> Geometry:
        """Returns the inner products of the rule's inputs, from those of the updates and of any momentum."""
        q = len(self._payloads)
        return Geometry(product(product(self._points, whole[:q, :q]), self._points.T), self._with_momentum(whole))

    def _with_momentum(self, whole: Array) -> Array:
        """Returns `Geometry.momentum` of the rule's inputs."""
        q = len(self._payloads)
        return np.append(total(self._points.T * whole[:q, q:]), whole[q, q]) if len(whole) > q else np.zeros(q + 1)

    @property
    def shares(self) -> Array:
        """The weight of each update in the aggregate, divided by its weight in a plain mean, of shape (q,).

        So 1 means that the update counted as in a plain mean, and 0 that it was ignored. For the trimmed mean and the
        median, the values are estimates by `influence.weights`, and are NaN until the whole aggregate has been read.
        """
        if self._trimmed is None:
            return self._weights / self._prior
        # If nothing is trimmed, the aggregate is the plain mean of the rule's inputs.
        if not self._trimmed:
            return total(self._points)
        if np.isnan(self._outcome).any():
            return np.full(len(self._payloads), np.nan)
        return np.maximum(influence.weights(self._sample, self._outcome), 0)

    def reader(self) -> Callable[[slice, Vector], None]:
        """Returns a function `read(span, out)` that computes a range of the aggregate's coordinates into `out`.

        The function owns working memory, so each thread needs its own.
        """
        reader = Reader(self._form, self._payloads)
        if self._trimmed is None:
            return lambda span, out: reader.weighted_sum(span, self._weights, out)
        memory = np.empty((2, len(self._payloads) * min(kernels.CHUNK, kernels.padded(self._form.length))), np.float32)
        return partial(self._trimmed_means, reader, self._trimmed, memory)

    def _trimmed_means(self, reader: Reader, trimmed: int, memory: Vector, span: slice, means: Vector) -> None:
        """Writes the coordinate-wise trimmed mean of the pre-aggregated updates, for the coordinates `span`, into
        `means`.

        The `trimmed` lowest and the `trimmed` highest values of each coordinate are dropped. `memory` is the thread's
        working memory. The method also records the sampled coordinates from which `shares` are estimated.
        """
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
    """Returns the (q, q) matrix of a pre-aggregation, a step that clips or mixes q vectors before the rule sees them.

    Row i holds the weights of the old vectors in the new vector i. `products` are the inner products of the old
    vectors, and `prior` is their weights in a plain mean. `p2pnode.aggregation.rules.pre_aggregation` defines the
    steps.
    """
    q = len(products)
    if part.name == "nnm":
        # Subtracting the identity puts each vector first among its own neighbours. The stable sort breaks ties alike on
        # every machine.
        nearest = np.argsort(squared_distances(products) - np.eye(q), kind="stable")[:, : q - f]
        weights = np.zeros((q, q))
        np.put_along_axis(weights, nearest, prior[nearest], axis=1)
        return weights / total(weights.T)[:, None]
    lengths = np.sqrt(np.maximum(products.diagonal(), 0))
    if part.name == "arc":
        return np.diag(clipping(lengths, np.sort(lengths)[-1 - 2 * f * (q - f) // q]))
    assert part.radius is not None
    return np.diag(clipping(lengths, float(part.radius)))
