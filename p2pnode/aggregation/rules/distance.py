"""Squared distances between whole vectors, in float64.

Differences are taken before squares: ‖v‖² + ‖w‖² − 2⟨v, w⟩ would lose the distance of near vectors of large norm, which
are common late in training. Float32 inputs neither overflow nor underflow.
"""

from collections.abc import Sequence
from itertools import combinations

import torch
from torch import Tensor

from p2pnode.aggregation.kernels.dispatch import serves_cpu
from p2pnode.aggregation.rows import Rows, each, stack_rows
from p2pnode.aggregation.rules.coordinate import blocks

PARTS = 4
"""Parts of a block of `coordinate`: float64 differences take more of the cache."""


def squared_distances(vectors: Rows, own: Tensor) -> Tensor:
    """(q,): ‖v − own‖² of each of q vectors of length d."""
    if serves_cpu([own, *each(vectors)]):
        from p2pnode.aggregation.kernels import cpu_distance  # loads a compiler

        return cpu_distance.squared_distances(vectors, own)
    squared = own.new_zeros(len(vectors), dtype=torch.float64)
    for block in blocks(own, PARTS):
        difference = stack_rows(vectors, block).double() - own[block].double()
        squared += torch.linalg.vecdot(difference, difference)
    return squared


def squared_norms(vectors: Rows) -> Tensor:
    """(q,): ‖v‖² of each of q vectors."""
    if serves_cpu(vectors):
        from p2pnode.aggregation.kernels import cpu_distance  # loads a compiler

        return cpu_distance.squared_norms(vectors)
    return squared_distances(vectors, torch.zeros_like(vectors[0]))


def pairwise_squared_distances(vectors: Rows) -> Tensor:
    """(q, q), on the CPU: ‖v − w‖² of all pairs of q vectors. Symmetric, 0 on the diagonal.

    The relative error is at most 1e-5. The result for a pair does not depend on its position, to the bit.
    """
    q = len(vectors)
    squared = torch.zeros(q, q, dtype=torch.float64)
    if q == 1:
        return squared
    if serves_cpu(vectors):
        from p2pnode.aggregation.kernels import cpu_distance  # loads a compiler

        return cpu_distance.pairwise_squared_distances(vectors)
    total = vectors[0].new_zeros(q * (q - 1) // 2, dtype=torch.float64)
    for block in blocks(vectors[0], PARTS):
        total += _of_pairs(stack_rows(vectors, block).double().unbind(0))
    squared[*torch.triu_indices(q, q, 1)] = total.cpu()
    return squared + squared.T


def _of_pairs(rows: Sequence[Tensor]) -> Tensor:
    # One pair at a time: a sum over many pairs at once may add the coordinates in an order that depends on the pair.
    difference = torch.empty_like(rows[0])
    squared = []
    for one, other in combinations(rows, 2):
        torch.sub(one, other, out=difference)
        squared.append(torch.dot(difference, difference))
    return torch.stack(squared)
