"""Limits the last round of `sized-huber-mean` to the moves that more than f members make.

The honest sites undo most harm of a round in the next one. So an attacker saves up weights behind a unit that no site
uses, and brings that unit into use when no round is left. No norm tells these savings from the rows that one honest
site alone trains. But such a site loses little if just one of its many rounds does not count for these rows.
"""

from collections.abc import Callable, Sequence

import numpy as np

from p2pnode.arrays.vectors import Vector
from p2pnode.updates import kernels
from p2pnode.updates.codecs.codec import Bytes
from p2pnode.updates.outer_step import Direction, Products
from p2pnode.updates.payload import Reader, UpdateFormat

ROUNDS_MIN = 10
"""A shorter run has no such limit. Its last round is a large part of the training, and an attacker can save little."""

ROOM = 2
"""A weight may move so many times as far as f+1 members move it. So the mean of sites that agree stays as it is."""


class SupportedMoves:
    """A `Direction` that shortens each coordinate of an aggregate to what f+1 of the round's updates support.

    One of these is honest, so no weight moves in a direction in which no honest site has moved it.
    """

    products: Products | None = None

    def __init__(self, aggregate: Direction, form: UpdateFormat, payloads: Sequence[Bytes], f: int) -> None:
        self._aggregate, self._form, self._payloads, self._f = aggregate, form, payloads, f

    def reader(self) -> Callable[[slice, Vector], None]:
        read_aggregate, updates = self._aggregate.reader(), Reader(self._form, self._payloads)

        def read(span: slice, out: Vector) -> None:
            read_aggregate(span, out)
            for part in kernels.chunks(span.stop - span.start):
                moves = out[part.start :][: kernels.CHUNK]
                rows = np.empty((len(self._payloads), len(moves)), np.float32)
                updates.decode(slice(span.start + part.start, span.start + part.stop), rows)
                rows.sort(axis=0)
                low, high = np.minimum(rows[self._f], 0), np.maximum(rows[-1 - self._f], 0)
                np.clip(moves, ROOM * low, ROOM * high, out=moves)
                moves += 0  # Machines differ in which of −0 and 0 is the smaller one. This turns both into 0.

        return read
