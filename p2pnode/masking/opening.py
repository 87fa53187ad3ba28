"""Removes the masks from the sum of a round's decided updates, without revealing any single update.

The *piece* R_T of a set T of members is the sum of that set's masks over all summed payloads. The masked vectors and
the pieces of all sets add up to the plain sum, modulo 2³².

Call this module for only one set of payloads in a round, and only after the round's decision. Pieces for a second set
of payloads, and even their digests, reveal the difference of the two sums. With shared noise, so do pieces under a
second coin.
"""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field

import numpy as np
from blake3 import blake3
from numpy.typing import NDArray

from p2pnode.arrays import scratch
from p2pnode.arrays.vectors import Vector
from p2pnode.masking import votes
from p2pnode.masking.coin import Turn
from p2pnode.masking.kernels import CHUNK
from p2pnode.masking.payload import Payload
from p2pnode.masking.scheme import LOW_BYTES, NoisyScheme, Scheme, chunks
from p2pnode.masking.seeds import Mask, Seeds
from p2pnode.protocols.committee import honest_majority_quorum
from p2pnode.updates.codecs.codec import Bytes
from p2pnode.updates.kernels import ieee_arithmetic


def summed(scheme: Scheme, decided: Mapping[int, Payload]) -> dict[int, Payload]:
    """Selects the decided payloads that go into a round's sum: those whose senders state that they trained.

    Argument and result are keyed by sender. The result, S in the specification, is empty if fewer than
    `scheme.least_summed` senders trained, because so small a sum would not hide their updates.
    """
    trained = {origin: decided[origin] for origin in sorted(decided) if decided[origin].trained}
    return trained if len(trained) >= scheme.least_summed else {}


def piece(payloads: Mapping[int, Payload], seeds: Mapping[int, Seeds], index: int, coin: bytes = b"") -> Bytes:
    """Returns the piece R_T of one set of members: the sum of that set's masks over the payloads, modulo 2³², as bytes.

    The members of the set cannot compute it, and need it to unmask the round's sum.

    Args:
        payloads: the payloads that `summed` selected, by sender.
        seeds: the mask seeds, by sender. They must include each sender's seed for this set.
        index: the index of the set in `Scheme.sets`.
        coin: the round's common coin, which only shared noise needs.
    """
    # A piece ends with the update. It never covers the slack, whose sum would reveal more about the updates' norms.
    out = np.empty(_scheme_of(payloads).update.stop, np.uint32)
    for chunk, words in _chunks_of_piece(payloads, seeds, index, _turns(payloads, coin)):
        out[chunk] = words
    return out.view(np.uint8)


@dataclass(frozen=True, eq=False)
class Sum:
    """The unmasked sum of a round's updates, in integer units, which is the result of secure aggregation.

    Args:
        scheme: the parameters of secure aggregation.
        count: the number of updates in the sum.
        histogram: the sum of the updates' votes on their length. Shared noise has no votes, so `median`,
            `usual_length` and `next_bound` do not apply to it.
        integers: the sum of the rounded updates, of shape (d,). With shared noise, it includes the members' noise.
    """

    scheme: Scheme
    count: int
    histogram: list[int] = field(repr=False)
    integers: NDArray[np.int32]

    @property
    def median(self) -> float:
        """The median Euclidean norm of this round's updates before clipping, as their senders' votes give it."""
        return votes.median(self.histogram, self.count, self.scheme.f)

    def usual_length(self, bound: float) -> float:
        """Returns μ, the median norm as far as f+2 votes support it. `bound` is this round's β."""
        return votes.usual_length(self.histogram, self.count, self.scheme.f, bound)

    def next_bound(self, usual_length: float) -> float:
        """Returns the bound β to which the members clip the norm of their updates in the next round.

        It is the usual norm of this round's updates. If f = 0, it is twice the largest norm instead, so that it seldom
        clips.
        """
        return usual_length if self.scheme.f else 2 * votes.ranked(self.histogram, 1)

    def mean(self, bound: float) -> Vector:
        """Returns the round's aggregate: the mean of the clipped updates, scaled back from integers to float32, of
        shape (d,).

        `bound` is the norm β to which the senders clipped their updates. If the round's usual norm is larger, it sets
        the scale instead, so that a rising learning rate takes effect in the same round. The sum is divided by at least
        2f+1.
        """
        return self.times(self._unit(bound))

    def byzantine_length(self, bound: float) -> float:
        """Returns the greatest length that f updates can have added to the `mean`."""
        return self.scheme.f * self.scheme.radius * self._unit(bound)

    def _unit(self, bound: float) -> float:
        # A sum may have as few as f+1 updates. With this divisor, f Byzantine updates still weigh less than half.
        divisor = max(self.count, honest_majority_quorum(self.scheme.f))
        return max(bound, self.usual_length(bound)) / (self.scheme.radius * divisor)

    def times(self, factor: float) -> Vector:
        """Returns the integer sum multiplied by `factor`, as a float32 vector with the same bits on every machine."""
        with ieee_arithmetic():
            return np.multiply(self.integers, factor, out=np.empty(len(self.integers), np.float32), dtype=np.float64)


class Opening:
    """An accumulator that unmasks the sum of a round's masked updates, as the sums of their masks become available.

    It starts with the sum of the masked vectors, modulo 2³². The caller adds one *piece*, a sum of masks, for each set
    of members, and then calls `result`.

    Args:
        payloads: the payloads that `summed` selected, by sender.
        coin: the round's common coin, which only shared noise needs.

    Attributes:
        missing: the indices of the sets whose pieces are still to be added.
    """

    def __init__(self, payloads: Mapping[int, Payload], coin: bytes = b"") -> None:
        self._payloads, self._scheme, self._turns = payloads, _scheme_of(payloads), _turns(payloads, coin)
        self.missing = set(range(len(self._scheme.sets)))
        self._total = np.zeros(self._scheme.update.stop, np.uint32)
        for origin, payload in payloads.items():
            words = payload.data[self._scheme.layout.low].view(np.uint32)
            self._add(self._turns[origin].fold(words) if self._turns else words[: len(self._total)])
            scratch.touched(words)

    def _add(self, words: NDArray[np.uint32]) -> None:
        for total, term in zip(scratch.pieces(self._total), scratch.pieces(words), strict=True):
            np.add(total, term, out=total)

    def add_own(self, seeds: Mapping[int, Seeds], indices: Iterable[int]) -> dict[int, bytes]:
        """Computes the sums of masks (pieces) of these missing sets from this member's own seeds, and adds them to the
        total.

        Returns the BLAKE3 digest of each piece, by the index of its set. The pieces themselves are not kept.
        """
        digests = {}
        for index in list(indices):
            parts, digest = _chunks_of_piece(self._payloads, seeds, index, self._turns), blake3()
            self.missing.remove(index)
            for chunk, words in parts:
                digest.update(words.view(np.uint8).data)
                self._total[chunk] += words
            digests[index] = digest.digest()
        return digests

    def add(self, index: int, fetched: Bytes) -> None:
        """Adds a sum of masks (piece) that was fetched from a peer, for the missing set `index`, to the total.

        The caller must have checked that f+1 members sent this piece's digest, so that at least one honest member
        computed it.
        """
        assert fetched.shape == (self._scheme.piece_bytes,)
        self.missing.remove(index)
        self._add(fetched.view(np.uint32))

    def result(self) -> Sum:
        """Returns the unmasked sum of the round's updates. The pieces of all sets must have been added."""
        assert not self.missing
        histogram, integers = np.split(self._total.view(np.int32), [self._scheme.update.start])
        return Sum(self._scheme, len(self._payloads), histogram.tolist(), integers)


def _scheme_of(payloads: Mapping[int, Payload]) -> Scheme:
    """Checks that these payloads may be added up and unmasked, and returns their scheme.

    Raises:
        ValueError: unless all payloads belong to one network and round, each is keyed by its sender, all senders
            trained, and they are enough to hide each other.
    """
    places = {payload.place._replace(origin=0) for payload in payloads.values()}
    if len(places) == 1 and all(payload.place.origin == origin for origin, payload in payloads.items()):
        scheme = next(iter(payloads.values())).scheme
        if len(summed(scheme, payloads)) == len(payloads):
            return scheme
    raise ValueError("a sum needs one round's payloads of enough members that trained")


def _turns(payloads: Mapping[int, Payload], coin: bytes) -> dict[int, Turn]:
    """Returns, by sender, the sign flips and the shift that the round's coin applies to each payload's share of noise.

    The result is empty without shared noise.
    """
    if not isinstance(scheme := _scheme_of(payloads), NoisyScheme):
        return {}
    return {origin: Turn(scheme, coin, payload.place) for origin, payload in payloads.items()}


def _chunks_of_piece(
    payloads: Mapping[int, Payload], seeds: Mapping[int, Seeds], index: int, turns: Mapping[int, Turn]
) -> Iterator[tuple[slice, NDArray[np.uint32]]]:
    """Returns an iterator over the sum of the payloads' masks for the set `index`, as pairs of a range and its entries.

    Each chunk overwrites the memory of the previous one. A missing seed raises KeyError at once, before any chunk is
    computed, so a caller never adds only a part of the sum.
    """
    scheme = _scheme_of(payloads)
    streams = {origin: Mask(seeds[origin][index], each.place, index).low() for origin, each in payloads.items()}
    # Shared noise rotates the coordinates, which needs the whole mask at once.
    if turns:
        whole = np.zeros(scheme.length, np.uint32)
        for origin, stream in streams.items():
            whole += turns[origin].fold(stream.read(LOW_BYTES * scheme.entries))
        return iter([(scheme.update, whole)])
    first, *others = streams.values()
    memory = np.empty((2, LOW_BYTES * CHUNK), np.uint8)

    def added(chunk: slice) -> tuple[slice, NDArray[np.uint32]]:
        total, term = memory[:, : LOW_BYTES * (chunk.stop - chunk.start)]
        words, term_words = total.view(np.uint32), term.view(np.uint32)
        first.fill(total)
        for stream in others:
            stream.fill(term)
            words += term_words
        return chunk, words

    return map(added, chunks(slice(0, scheme.update.stop), CHUNK))
