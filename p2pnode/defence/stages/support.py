"""Limits the first rounds and the last round of a run to the moves that more than f members make.

In the first rounds, no judge knows its axes yet, and the honest updates hardly reach the first layers. An attacker
could switch their units off for good. Later, the honest sites undo most harm of a round in the next one. So an attacker
saves up weights behind a unit that no site uses, and brings that unit into use when no round is left. No norm tells
these moves from those in the rows that one honest site alone trains. But such a site loses little if just a few of its
many rounds do not count for these rows.
"""

from collections.abc import Callable

import numpy as np

from p2pnode.arrays.vectors import Vector
from p2pnode.defence.updates import Aggregate
from p2pnode.updates import kernels
from p2pnode.updates.payload import Reader

ROUNDS_MIN = 10
"""At most one of so many rounds has the limit, so a shorter run has none. The last round comes first."""

FIRST_ROUNDS = 3
"""At most so many rounds at the start have the limit."""

SUPPORT_ROOM = 2
"""A weight may move so many times as far as f+1 members move it. So the mean of sites that agree stays as it is."""


def limited_at_the_ends(mean: Aggregate) -> Aggregate:
    """Returns the `SupportedMoves` of the mean in the first rounds and the last round of a run, and else the mean."""
    updates = mean.updates
    first = min(FIRST_ROUNDS, updates.steps // ROUNDS_MIN - 1)
    is_limited = updates.f > 0 and first >= 0 and not first <= updates.step < updates.steps - 1
    return SupportedMoves(updates, mean.weights) if is_limited else mean


class SupportedMoves(Aggregate):
    """Shortens each coordinate of a weighted mean to what f+1 of the round's updates support.

    One of these is honest, so no weight moves in a direction in which no honest site has moved it.
    """

    products = None

    def reader(self) -> Callable[[slice, Vector], None]:
        form, q, f = self.updates.form, len(self.updates.payloads), self.updates.f
        read_aggregate, updates = super().reader(), Reader(form, self.updates.payloads)
        memory = np.empty((q + 2) * min(kernels.CHUNK, kernels.padded(form.length)), np.float32)

        def read(span: slice, out: Vector) -> None:
            read_aggregate(span, out)
            for part in kernels.chunks(span.stop - span.start):
                moves = out[part.start :][: kernels.CHUNK]
                rows = memory[: (q + 2) * len(moves)].reshape(q + 2, -1)
                rows, (low, high) = rows[:q], rows[q:]
                updates.decode(slice(span.start + part.start, span.start + part.stop), rows)
                kernels.mean_of_ranks(rows, f, f + 1, low)
                kernels.mean_of_ranks(rows, q - 1 - f, q - f, high)
                np.maximum(moves, SUPPORT_ROOM * np.minimum(low, 0, out=low), out=moves)
                np.minimum(moves, SUPPORT_ROOM * np.maximum(high, 0, out=high), out=moves)
                moves += 0  # Machines differ in which of −0 and 0 is the smaller one. This turns both into 0.

        return read
