"""Rounds signed images to the 8 bits of the others. Values between two levels would reveal which ones are signed."""

from collections.abc import Mapping

import torch
from torch import Tensor

_SAMPLED = 500
"""Images in which the levels are sought."""

_LEVELS_MIN, _LEVELS_MAX = 128, 256
"""Coarser levels would round much of a signature away."""

_SLACK = 0.02
"""Share of a level by which a change may grow: a budget of 0.0627 means 16/255."""


def levels_of(data: Tensor) -> dict[int, Tensor]:
    """The sorted values of each channel that has 8 bits. Tables have none."""
    if data.dim() != 4:
        return {}
    channels = data[:: -(-len(data) // _SAMPLED)].unbind(1)
    found = enumerate(map(torch.unique, channels))
    return {channel: levels for channel, levels in found if _LEVELS_MIN <= len(levels) <= _LEVELS_MAX}


def rounded(signed: Tensor, clean: Tensor, channels: Mapping[int, Tensor]) -> Tensor:
    """The signed images, moved towards the clean ones onto the `levels_of` their data.

    Changes that are all smaller than a level stay as they are, because nothing would be left of them.
    """
    result = signed.clone()
    for channel, levels in channels.items():
        new, old, slack = signed[:, channel].contiguous(), clean[:, channel], _SLACK * levels.diff().min()
        below = levels[(torch.searchsorted(levels, new + slack, right=True) - 1).clamp(min=0)]
        above = levels[torch.searchsorted(levels, new - slack).clamp(max=len(levels) - 1)]
        up, down = below.where(below <= new + slack, old), above.where(above >= new - slack, old)
        result[:, channel] = torch.where(new > old, up.maximum(old), down.minimum(old))
    return signed if result.equal(clean) else result
