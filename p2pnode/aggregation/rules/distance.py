"""This module computes squared Euclidean distances between whole vectors, in float64.

It subtracts before it squares. The formula ‖v‖² + ‖w‖² − 2⟨v, w⟩ would lose the distance between near vectors of large
norm, which are common late in training. Float32 inputs neither overflow nor underflow.
"""

from collections.abc import Sequence
from itertools import combinations

import torch
from torch import Tensor

from p2pnode.aggregation.kernels.dispatch import serves_cpu
from p2pnode.aggregation.rows import Rows, each, stack_rows
from p2pnode.aggregation.rules.coordinate import blocks

PARTS = 4
"""Distances are computed in blocks of coordinates that are this many times shorter than those of coordinate-wise rules,
because float64 differences take more of the cache.
"""


def squared_distances(vectors: Rows, own: Tensor) -> Tensor:
    """Return the squared distance ‖v − own‖² of each of the q vectors from `own`, as a float64 tensor of shape (q,)."""
    if serves_cpu([own, *each(vectors)]):
        from p2pnode.aggregation.kernels import cpu_distance  # The import is late because it loads a compiler.

        return cpu_distance.squared_distances(vectors, own)
    squared = own.new_zeros(len(vectors), dtype=torch.float64)
    for block in blocks(own, PARTS):
        difference = stack_rows(vectors, block).double() - own[block].double()
        squared += torch.linalg.vecdot(difference, difference)
    return squared


def squared_norms(vectors: Rows) -> Tensor:
    """Return the squared length ‖v‖² of each of the q vectors, as a float64 tensor of shape (q,)."""
    if serves_cpu(vectors):
        from p2pnode.aggregation.kernels import cpu_distance  # The import is late because it loads a compiler.

        return cpu_distance.squared_norms(vectors)
    return squared_distances(vectors, torch.zeros_like(vectors[0]))


def pairwise_squared_distances(vectors: Rows) -> Tensor:
    """Return the squared distances ‖v − w‖² between all pairs of the q vectors, as a (q, q) float64 tensor on the CPU.

    The matrix is symmetric, and 0 on the diagonal. The relative error is at most 1e-5. The result for a pair has the
    same bits wherever its two vectors stand among the inputs.
    """
    q = len(vectors)
    squared = torch.zeros(q, q, dtype=torch.float64, device="cpu")
    if q == 1:
        return squared
    if serves_cpu(vectors):
        from p2pnode.aggregation.kernels import cpu_distance  # The import is late because it loads a compiler.

        return cpu_distance.pairwise_squared_distances(vectors)
    total = vectors[0].new_zeros(q * (q - 1) // 2, dtype=torch.float64)
    for block in blocks(vectors[0], PARTS):
        total += _of_pairs(stack_rows(vectors, block).double().unbind(0))
    squared[*torch.triu_indices(q, q, 1, device="cpu")] = total.cpu()
    return squared + squared.T


def _of_pairs(rows: Sequence[Tensor]) -> Tensor:
    # Each pair is summed alone, because a sum over many pairs at once may add the coordinates in an order that depends
    # on the pair.
    difference = torch.empty_like(rows[0])
    squared = []
    for one, other in combinations(rows, 2):
        torch.sub(one, other, out=difference)
        squared.append(torch.dot(difference, difference))
    return torch.stack(squared)
