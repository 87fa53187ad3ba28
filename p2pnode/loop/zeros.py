"""Notices weights that a script sets to zero, as in pruning, and that a round does not keep at zero."""

from collections.abc import Sequence

import torch
from torch import Tensor

_SAMPLED = 2**10
"""Numbers of a weight that are looked at."""

_LOST_MIN, _LOST_SHARE = 16, 0.02
"""Of the sampled numbers of one weight."""

NOT_KEPT = (
    "the script set many weights to zero, as in pruning, but the common model does not have these zeros. Remedy: let "
    "all sites use one mask at the same round, and create the network with --codec float32 and without --overlap; or "
    "prune after the block"
)


class Zeros:
    """Follows the zeros of the exchanged parameters through the rounds."""

    def __init__(self) -> None:
        self._common: list[Tensor] = []
        self._own: list[Tensor] = []

    def note_own(self, parameters: Sequence[Tensor]) -> None:
        """The local steps of a round are over."""
        self._own = _zeros(parameters)

    def lost(self, parameters: Sequence[Tensor]) -> bool:
        """Whether the outcome of the round lacks many zeros that its local steps made."""
        before, own, self._common, self._own = self._common, self._own, _zeros(parameters), []
        if not [len(each) for each in before] == [len(each) for each in own] == [len(each) for each in self._common]:
            return False
        return any(
            int((made & ~old & ~new).sum()) >= max(_LOST_MIN, _LOST_SHARE * len(made))
            for old, made, new in zip(before, own, self._common, strict=True)
        )


def _zeros(parameters: Sequence[Tensor]) -> list[Tensor]:
    return [torch.eq(each.detach().reshape(-1)[:: each.numel() // _SAMPLED | 1], 0).cpu() for each in parameters]
