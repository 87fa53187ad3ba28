"""Rounds a node's proposals, so that each travels as a short difference from an earlier one.

The *base* is the node's latest proposal in the first sub-round of a step. These proposals form a chain on which no
other member has a say. A later sub-round branches off it: its vector has the rule's noise in frozen and pruned weights,
which the next difference would have to take out again.

Rounding must not hide what the sites' code does to single weights, because the peers read that from the proposals. So
zeros, the ends of each tensor's range, and weights that the site has not changed stay exact. A block rounds the weights
of only one tensor, so that no tensor's precision depends on another.
docs/specification/differences.md has the bound on the error of the others.
"""

from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from itertools import pairwise

import numpy as np
from numpy.typing import NDArray

from p2pnode.arrays.vectors import Codes, Vector, digest_of
from p2pnode.protocols.header import Digest, Slot
from p2pnode.updates.chain_kernels import Piece, rounding_kernel
from p2pnode.updates.codecs.codec import MAGNITUDE_MAX, Bytes
from p2pnode.updates.differences import DifferenceFormat
from p2pnode.updates.kernels import ieee_arithmetic, padded, run, whole_blocks

PIECE = 2**16
"""So many weights pass through all operations at once, while they are in the processor's cache."""

BASE_STEPS_MAX = 8
"""After a longer absence, the error of a difference would exceed a step's update, so the proposal travels whole."""

UNCHANGED_SHARE = 1 / 32
"""In each step, this share of a piece may be sent exactly because the site has not changed it: a bit per weight.

Unused room adds up to the whole piece, and serves only newly frozen weights. Without the limit, a liar that moves
frozen weights, or a peer that trains them, would make them travel whole in every step.
"""

UNLIMITED_EVERY = 32
"""One in so many steps has no such limit. Weights that the sites have frozen one after another then agree again."""


class Chain:
    """Rounds the proposals of one node. It holds the base, the adopted model, the carried error, and a mask.

    Args:
        codec: `int4` or `int8`.
        segments: The places of the tensors whose weights may be rounded, in their order. All others stay exact.
        allocate: Returns so many bytes for a proposal. The first access to new memory takes as long as the rounding.
    """

    def __init__(
        self,
        codec: str,
        length: int,
        segments: Sequence[slice],
        allocate: Callable[[int], Bytes] = lambda nbytes: np.empty(nbytes, np.uint8),
    ) -> None:
        self._allocate = allocate
        self._format = DifferenceFormat(codec, length)
        self._kernel = rounding_kernel(self._format.codec)
        self._segments = [*_without_shared_blocks(segments)]
        self._base: tuple[int, Digest, Vector] | None = None
        self._adopted: tuple[int, Vector | None] = -1, None
        """This holds the step that follows the last completed one, with the model from which it begins."""
        self._error = np.zeros(padded(length), np.float32)
        self._frozen = defaultdict[int, _FrozenWeights](_FrozenWeights)
        """This has the state of each piece, by its first index."""

    def note_adopted(self, steps: int, model: Vector) -> None:
        """Records the node's model after so many steps. The caller must not change the array afterwards."""
        self._adopted = steps, model

    def note_proposed(self, slot: Slot, digest: Digest, vector: Vector) -> None:
        """Records the vector that the node proposes, whether it comes from `round` or from the disk."""
        if slot.sub_round == 0:
            self._base = slot.step, digest, vector

    def round(self, slot: Slot, model: Vector) -> tuple[Vector, Codes | None]:
        """Returns the vector to propose in place of `model`, and its codes.

        Without a recent base, or if codes would be no shorter, it returns the model itself and no codes.
        """
        if self._base is not None and slot.step - self._base[0] <= BASE_STEPS_MAX:
            _, base_digest, base = self._base
            next_step, adopted = self._adopted
            start = adopted if slot == Slot(next_step) else None
            with ieee_arithmetic(), np.errstate(all="ignore"):  # An overflow gives invalid blocks.
                proposal, data = self._encode(slot.step, np.ascontiguousarray(model), base, start)
            if proposal is not None and data.nbytes < model.nbytes and self._format.has_valid_blocks(data):
                return proposal, Codes(base_digest, digest_of(data), data.nbytes, data)
        self._error[:] = 0
        return model, None

    def _encode(self, step: int, model: Vector, base: Vector, start: Vector | None) -> tuple[Vector | None, Bytes]:
        """Returns the rounded model, or None if no code reaches it, and its codes. Training began at `start`."""
        proposal = self._allocate(self._error.nbytes).view(np.float32)
        codes = np.empty(self._format.nbytes, np.uint8)
        ranges, exact_values = _Ranges(model, self._segments), []
        if not ranges.fit_codec:
            return None, codes
        for place, blocks in self._format.pieces(codes, PIECE):
            whole = slice(place.start, padded(place.stop))
            weights, old = whole_blocks(model[place]), whole_blocks(base[place])
            if start is None:
                before, error, exact = weights, np.zeros_like(weights), np.zeros(len(weights), bool)
            else:
                before, error = whole_blocks(start[place]), self._error[whole]
                exact = self._frozen[place.start].exact(step, weights == before, weights != old)
            piece = Piece(weights, before, old, *ranges.at(whole), error, proposal[whole], exact)
            run(self._kernel, len(weights), blocks, *piece)
            if len(corrected := np.flatnonzero(exact)):
                self._format.codec.set_spare(blocks, corrected)
                exact_values.append(weights[corrected].view(np.uint8))
        return proposal[: len(model)], np.concatenate([codes, *exact_values])


def _without_shared_blocks(segments: Sequence[slice]) -> Iterator[slice]:
    """Leaves out the first weights of a segment that share a block, and so its step, with an earlier segment."""
    taken = 0
    for segment in segments:
        if (start := max(segment.start, taken)) < segment.stop:
            yield slice(start, segment.stop)
            taken = padded(segment.stop)


class _FrozenWeights:
    """Decides which of a piece's weights stay exact because the site has not changed them."""

    def __init__(self) -> None:
        self._room = 1.0
        self._before: NDArray[np.bool_] | np.bool_ = np.False_

    def exact(self, step: int, unchanged: NDArray[np.bool_], differs: NDArray[np.bool_]) -> NDArray[np.bool_]:
        """Returns all unchanged weights if there is room for those that differ from the base, and else the rest."""
        needed, new = (np.count_nonzero(unchanged & one) / len(unchanged) for one in (differs, ~self._before))
        self._room, self._before = min(1.0, self._room + UNCHANGED_SHARE), unchanged.copy()
        if step % UNLIMITED_EVERY == 0:
            return unchanged
        if needed > min(self._room, UNCHANGED_SHARE + new):
            return unchanged & ~differs
        self._room -= needed
        return unchanged


class _Ranges:
    """The lowest and the highest value of each segment of a model. Between segments, the range is empty."""

    def __init__(self, model: Vector, segments: Sequence[slice]) -> None:
        starts = {one.start for one in segments}
        self._ends = sorted({0, *starts, *(one.stop for one in segments), len(model)})
        self._lows, self._highs = (one.reduceat(model, self._ends[:-1]) for one in (np.minimum, np.maximum))
        self.fit_codec = bool(np.abs([self._lows, self._highs]).max() < MAGNITUDE_MAX / 4)
        self._lows[[start not in starts for start in self._ends[:-1]]] = np.inf
        self._memory = np.zeros((2, min(PIECE, padded(len(model)))), np.float32)

    def at(self, place: slice) -> tuple[Vector, Vector]:
        """Returns both ends of the range for each weight of a piece. The next call overwrites them."""
        low, high = self._memory[:, : place.stop - place.start]
        first, last = bisect_right(self._ends, place.start) - 1, bisect_left(self._ends, place.stop)
        for index, (start, stop) in enumerate(pairwise(self._ends[first : last + 1]), first):
            part = slice(max(0, start - place.start), stop - place.start)
            low[part], high[part] = self._lows[index], self._highs[index]
        return low, high
