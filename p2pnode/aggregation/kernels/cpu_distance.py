"""Squared distances between float32 or bfloat16 vectors on the CPU: the loops of `llvm_distance`, run by threads.

Each share of fixed length has its own sums, which are added in order, in float64. So neither the number of threads nor
the position of a row changes a bit of the result.
"""

from collections.abc import Sequence

import numpy as np
import torch
from torch import Tensor

from p2pnode.aggregation.kernels import llvm_distance
from p2pnode.aggregation.kernels.cpu import addresses, spread
from p2pnode.aggregation.kernels.llvm import Kernel
from p2pnode.aggregation.rows import Rows, each

SHARE = 1 << 16
"""Coordinates per share, a multiple of a block. Takes about a millisecond for ten rows."""


def squared_distances(vectors: Rows, own: Tensor) -> Tensor:
    """(q,): ‖v − own‖² of each of q vectors."""
    rows = [own, *each(vectors)]
    return _sums(llvm_distance.of_each_row(8 * own.itemsize, norms=False), rows, len(rows))[1:]


def squared_norms(vectors: Rows) -> Tensor:
    """(q,): ‖v‖² of each of q vectors; finite if the vector is."""
    rows = each(vectors)
    return _sums(llvm_distance.of_each_row(8 * rows[0].itemsize, norms=True), rows, len(rows))


def pairwise_squared_distances(vectors: Rows) -> Tensor:
    """(q, q): ‖v − w‖² of all pairs of q ≥ 2 vectors; symmetric, relative error ≤ 1e-5."""
    rows = each(vectors)
    q = len(rows)
    line = q + llvm_distance.OTHERS
    sums = _sums(llvm_distance.pairs(8 * rows[0].itemsize), rows, q * line)
    upper = np.triu(
        sums.numpy().reshape(q, line)[:, :q], 1
    )  # torch.triu would start threads that do not survive a fork
    return torch.from_numpy(upper + upper.T)


def _sums(kernel: Kernel, rows: Sequence[Tensor], count: int) -> Tensor:
    """The `count` sums that the kernel computes over all coordinates."""
    d = len(rows[0])
    whole = d - d % llvm_distance.LANES
    sums = torch.zeros(-(-whole // SHARE) + 1, count, dtype=torch.float64, device="cpu")
    places = addresses(sums)
    table = addresses(rows)

    def work(start: int, stop: int) -> None:
        kernel.bind(table, [places[start // SHARE]])(start, stop)

    spread(work, len(rows), whole, SHARE)
    if whole < d:
        padded = rows[0].new_zeros(len(rows), llvm_distance.LANES)
        torch.stack([row[whole:] for row in rows], out=padded[:, : d - whole])
        kernel.bind(addresses(padded), places[-1:])(0, llvm_distance.LANES)
    total = torch.zeros(count, dtype=torch.float64, device="cpu")
    for share in sums:
        total += share
    return total
