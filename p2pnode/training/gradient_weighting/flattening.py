"""Cuts the few strongest directions of a matrix of an update, and restores the matrix's length.

Adam divides by the noise of each site's small batch, so the mean of the sites' updates is shorter than a step on the
pooled data. It cannot simply be lengthened: a few directions hold most of each matrix's length, and already overshoot.
Moving length from these to all others lets the network advance where there is room, as Muon's orthogonalization does.
The update gets no longer, so an attacker gains no room.
"""

import math

import torch
from torch import Tensor

DIRECTIONS = 16
"""So many of the strongest singular values are estimated, and cut to the weakest among them."""

DEEPEST = 4.0
"""No direction is cut by more than this factor. So the rest, which may be rounding errors, grows by at most as much."""

RESTING = 1 / 64
"""A change below this share of the matrix's typical one stays as it is.

So a weight whose gradient a script masks is not moved, also if it decays.
"""


def is_vocabulary(height: int, width: int) -> bool:
    """Returns whether a matrix has the shape of a large embedding table, which is not worth flattening.

    A round touches few of its rows, and it may hold half of the model's weights.
    """
    return height > max(4096, 16 * width)


def flatten(matrix: Tensor, work: Tensor) -> None:
    """Flattens the spectrum of a contiguous float32 matrix on the CPU in place. The result depends on nothing else.

    `work` is a flat tensor with at least twice as many numbers, which are overwritten.
    """
    count = min(DIRECTIONS, min(matrix.shape) // 2 + 1)
    if count < 2:
        return
    lengths = torch.linalg.vector_norm(matrix, dim=1)
    length = float(torch.linalg.vector_norm(lengths))
    if not 0 < length < math.inf:
        return
    with torch.autocast("cpu", enabled=False):
        # The longest rows lie mostly in the strongest directions, so one step of a subspace iteration suffices.
        start = matrix[lengths.topk(count).indices] / length
        left = torch.linalg.qr((start @ matrix.T).T).Q
        right = left.T @ matrix
        squares, turn = torch.linalg.eigh(right.double() @ right.double().T)
        values = squares.clamp(min=torch.finfo(torch.float64).tiny).sqrt()
        kept = (max(values[0], values[-1] / DEEPEST) / values).clamp(max=1)
        remaining = max(length**2 - float((squares * (1 - kept**2)).sum()), (length / DEEPEST) ** 2)
        gain, cut = length / math.sqrt(remaining), ((turn * (1 - kept)) @ turn.T).float()
        correction, moves = work[: 2 * matrix.numel()].view(2, *matrix.shape)
        torch.addmm(matrix, left @ cut, right, beta=gain - 1, alpha=-gain, out=correction)
    # A mask of floats takes a tenth of the time of `torch.where`.
    torch.abs(matrix, out=moves).gt_(RESTING * length / math.sqrt(matrix.numel()))
    matrix.addcmul_(correction, moves)
