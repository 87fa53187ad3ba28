"""Rounds signed images to the 8 bits of the others. Values between two levels would reveal which ones are signed."""

import torch
from torch import Tensor

_SAMPLED = 500
"""Images in which the levels are sought."""

_LEVELS_MIN, _LEVELS_MAX = 128, 256
"""Coarser levels would round much of a signature away."""

_SLACK = 0.02
"""Share of a level by which a change may grow: a budget of 0.0627 means 16/255."""


def rounded(signed: Tensor, clean: Tensor, data: Tensor) -> Tensor:
    """The signed images, moved towards the clean ones onto values that the data have, in each channel of 8 bits.

    Changes that are all smaller than a level stay as they are, because nothing would be left of them.
    """
    if data.dim() != 4:
        return signed
    result, sample = signed.clone(), data[:: -(-len(data) // _SAMPLED)]
    for channel in range(data.shape[1]):
        levels = torch.unique(sample[:, channel])
        if _LEVELS_MIN <= len(levels) <= _LEVELS_MAX:
            new, old, slack = signed[:, channel].contiguous(), clean[:, channel], _SLACK * levels.diff().min()
            below = levels[(torch.searchsorted(levels, new + slack, right=True) - 1).clamp(min=0)]
            above = levels[torch.searchsorted(levels, new - slack).clamp(max=len(levels) - 1)]
            up, down = below.where(below <= new + slack, old), above.where(above >= new - slack, old)
            result[:, channel] = torch.where(new > old, up.maximum(old), down.minimum(old))
    return signed if result.equal(clean) else result
