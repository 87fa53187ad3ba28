"""Aggregates long vectors of a short wire piece by piece, so that none is converted to float32 as a whole.

That is possible for a rule whose result in a coordinate, or in a block of its basis, depends on no other. The result is
the same as for whole vectors.
"""

from collections.abc import Sequence

import numpy as np
import torch

from p2pnode.aggregation import aggregate
from p2pnode.aggregation.basis import Basis
from p2pnode.aggregation.guide import Guide
from p2pnode.aggregation.kernels.dispatch import ROWS_MAX
from p2pnode.aggregation.registry import TRIMMED_MEANS
from p2pnode.aggregation.rules.rotated import trimmed_values
from p2pnode.arrays.vectors import Vector, WireVector, from_wire, length_of
from p2pnode.errors import NonFinite

PIECE = 2**17
"""So many numbers of each vector are converted at once. With fewer, the calls would take longer than their work."""


def has_pieces(rule: str, rows: Sequence[WireVector]) -> bool:
    """Returns whether such vectors can be aggregated piece by piece, and are long enough for that to pay."""
    pays = rows[0].dtype != np.float32 and len(rows[0]) > 2 * PIECE
    return pays and rule in (*TRIMMED_MEANS, "median", "mean") and len(rows) <= ROWS_MAX


def aggregate_in_pieces(
    rule: str, rows: Sequence[WireVector], f: int, basis: Basis | None, guide: Guide | None = None
) -> Vector:
    """Returns the aggregate of finite vectors. `basis` is None unless the rule rotates.

    Raises:
        NonFinite: The result is not finite.
    """
    length = length_of(rows[0])
    if basis is None or f == 0:  # Without trimming, the rotation has no effect.
        result = np.empty(length, np.float32)
        for start in range(0, length, PIECE):
            piece = slice(start, start + PIECE)
            result[piece] = aggregate(rule, [from_wire(row, piece) for row in rows], f=f)
        return result
    from p2pnode.aggregation.kernels import cpu_rotated  # The import is late because it loads a compiler.

    if (blocks := cpu_rotated.trimmed_wire_blocks(list(rows), f, basis, guide)) is None:
        raise NonFinite("the rows to be averaged differ by more than float32 can hold")
    if len(rest := basis.unrotated):
        values = torch.from_numpy(np.stack([from_wire(row, rest) for row in rows]))
        blocks[rest] = trimmed_values(values, f, guide).numpy()
    return blocks
