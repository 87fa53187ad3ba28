"""Opens the sum of a round's decided payloads, from the pieces R_T.

Call this for one set of payloads in a round, and only after the decision. Pieces for a second set, and even their
digests, reveal the difference. With shared noise, so do pieces under a second coin.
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
    """S, by origin: the decided payloads whose origins trained, or none if a sum would not hide them."""
    trained = {origin: decided[origin] for origin in sorted(decided) if decided[origin].trained}
    return trained if len(trained) >= scheme.least_summed else {}


def piece(payloads: Mapping[int, Payload], seeds: Mapping[int, Seeds], index: int, coin: bytes = b"") -> Bytes:
    """R_T for the set with this index. `payloads` is from `summed`; `seeds` has that set's seed of each origin."""
    out = np.empty(_scheme_of(payloads).update.stop, np.uint32)
    for chunk, words in _chunks_of_piece(payloads, seeds, index, _turns(payloads, coin)):
        out[chunk] = words
    return out.view(np.uint8)


@dataclass(frozen=True, eq=False)
class Sum:
    """What a round opens.

    Args:
        count: the number of updates in it.
        histogram: the sum of their votes. Shared noise has none, and so no median or bound either.
        integers: (d,), the sum of their rounded entries, and of their turned noise.
    """

    scheme: Scheme
    count: int
    histogram: list[int] = field(repr=False)
    integers: NDArray[np.int32]

    @property
    def median(self) -> float:
        """μ, the usual length of this round's updates."""
        return votes.median(self.histogram, self.count, self.scheme.f)

    @property
    def next_bound(self) -> float:
        """β for the next round. Without Byzantine members, it is so wide that it seldom clips."""
        return self.median if self.scheme.f else 2 * votes.ranked(self.histogram, 1)

    def mean(self, bound: float) -> Vector:
        """The aggregate, (d,), of a round with the bound β."""
        divisor = max(self.count, honest_majority_quorum(self.scheme.f))
        return self.times(max(bound, self.median) / (self.scheme.radius * divisor))

    def times(self, factor: float) -> Vector:
        """A multiple of the integers, with the same bits on every machine."""
        with ieee_arithmetic():
            return np.multiply(self.integers, factor, out=np.empty(len(self.integers), np.float32), dtype=np.float64)


class Opening:
    """Σ y and the pieces so far, modulo 2³², for payloads from `summed`. Only shared noise needs a coin.

    Attributes:
        missing: the sets whose pieces are still to be added.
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
        """Compute and add the pieces of these missing sets, without keeping them. Returns their BLAKE3 digests."""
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
        """Add the piece of a missing set. f+1 members must have vouched for its digest."""
        assert fetched.shape == (self._scheme.piece_bytes,)
        self.missing.remove(index)
        self._add(fetched.view(np.uint32))

    def result(self) -> Sum:
        assert not self.missing
        histogram, integers = np.split(self._total.view(np.int32), [self._scheme.update.start])
        return Sum(self._scheme, len(self._payloads), histogram.tolist(), integers)


def _scheme_of(payloads: Mapping[int, Payload]) -> Scheme:
    """Raises ValueError unless the payloads may be added up."""
    places = {payload.place._replace(origin=0) for payload in payloads.values()}
    if len(places) == 1 and all(payload.place.origin == origin for origin, payload in payloads.items()):
        scheme = next(iter(payloads.values())).scheme
        if len(summed(scheme, payloads)) == len(payloads):
            return scheme
    raise ValueError("a sum needs one round's payloads of enough members that trained")


def _turns(payloads: Mapping[int, Payload], coin: bytes) -> dict[int, Turn]:
    """By origin; none without shared noise."""
    if not isinstance(scheme := _scheme_of(payloads), NoisyScheme):
        return {}
    return {origin: Turn(scheme, coin, payload.place) for origin, payload in payloads.items()}


def _chunks_of_piece(
    payloads: Mapping[int, Payload], seeds: Mapping[int, Seeds], index: int, turns: Mapping[int, Turn]
) -> Iterator[tuple[slice, NDArray[np.uint32]]]:
    """Each chunk of R_T, which overwrites the last. A missing seed raises at once, before any chunk."""
    scheme = _scheme_of(payloads)
    streams = {origin: Mask(seeds[origin][index], each.place, index).low() for origin, each in payloads.items()}
    if turns:  # a rotation needs the whole mask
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
