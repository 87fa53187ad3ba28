"""Finds the tensors that something other than their optimizer's gradient steps has changed in a round.

Scripts prune, clamp and load weights. If all sites make such a write, it must arrive whole in the common model. The
sites' factors do not add up exactly, so a written tensor is not weighed in that round.

The watch compares values on the tensors' device, and so waits for no GPU. Version counters would miss a write through
`.data`. They would also report a validation that swaps the weights and back.
"""

import math
from collections.abc import Sequence

import numpy as np
import torch
from torch import Tensor

SAMPLED = 1024
"""A sample has at least so many evenly spaced weights of a tensor, or all of them, and one weight of each row."""

CHECKED_GAPS = 2
"""Before so many of a round's first steps, checksums of the whole tensors are compared, and not only samples.

That finds a constraint which a script applies after every step, even if it changes a single weight. Two passes over the
model in every step would cost too much.
"""

_INTEGERS = {2: torch.int16, 4: torch.int32, 8: torch.int64}

REACH = 12.0
"""A gradient step moves a weight by at most so many learning rates. A longer move inside `step()` is a write.

With their default settings, Adam stays below 8, and RMSprop reaches 10.
"""


class WriteWatch:
    """Compares samples of some tensors, all on one device, before and after each step of their optimizer.

    It sees any change of a sampled weight between two steps. Inside a step, as in a closure or a hook, it sees a change
    that is longer than `REACH` allows, or that leaves a weight at zero.

    Args:
        tensors: the memory of the watched weights. None is empty. The watch begins at their present values.
    """

    def __init__(self, tensors: Sequence[Tensor]) -> None:
        self._views = [sample_of(each) for each in tensors]
        self._bits = [each.view(_INTEGERS[each.itemsize]) for each in tensors]
        self._last = torch.cat(self._views)
        self._begin_round()
        self.accept()

    def _begin_round(self) -> None:
        self._changed, self._moved = torch.zeros_like(self._last, dtype=torch.bool), torch.zeros_like(self._last)
        self._differing = self._changed.new_zeros(len(self._bits))
        self._nonzero, self._gaps_to_check = self._last != 0, CHECKED_GAPS
        self._checksums: Tensor | None = None

    def _checksums_if_due(self) -> Tensor | None:
        """Returns the sum of each tensor's bits, which no order of additions changes, if this gap is checked."""
        return torch.stack([each.sum(dtype=each.dtype) for each in self._bits]) if self._gaps_to_check else None

    def accept(self) -> None:
        """Takes the present weights as the new start, after the node itself has written them."""
        self._last, self._checksums = torch.cat(self._views), self._checksums_if_due()
        self._nonzero = self._last != 0

    def compare(self) -> None:
        """Records each change since the last call of any method as a write."""
        last, self._last = self._last, torch.cat(self._views)
        self._changed = self._changed | (self._last != last)
        if self._checksums is not None:
            self._differing = self._differing | (self._checksums != self._checksums_if_due())
            self._checksums, self._gaps_to_check = None, self._gaps_to_check - 1

    def stepped(self) -> None:
        """Records the change since `compare` as a step of the optimizer."""
        last, self._last = self._last, torch.cat(self._views)
        self._moved = torch.maximum(self._moved, (self._last - last).abs())
        self._checksums = self._checksums_if_due()

    def end_round(self) -> Tensor:
        """Returns the evidence of this round for `written`, still on its device, and begins the next round.

        It holds the longest step of each sampled weight, or infinity if the weight was written between two steps or has
        become zero. One number for each tensor follows, which is 1 if its checksums have differed.
        """
        self.compare()
        moved = self._moved.masked_fill(self._changed | (self._nonzero & (self._last == 0)), math.inf)
        evidence = torch.cat([moved, self._differing.to(moved.dtype)])
        self._begin_round()
        return evidence

    def written(self, evidence: Tensor, rates: Sequence[float]) -> list[bool]:
        """Returns for each tensor whether it was written.

        Args:
            evidence: the result of `end_round`, on the CPU.
            rates: the largest learning rate of each tensor in that round, or infinity if it is unknown.
        """
        moved, differing = np.split(evidence.float().numpy(), [-len(self._views)])
        longest = np.maximum.reduceat(moved, np.cumsum([0, *map(len, self._views[:-1])]))
        return list((differing > 0) | ~np.isfinite(longest) | (longest > REACH * np.array(rates)))


def sample_of(tensor: Tensor) -> Tensor:
    """Returns a flat view of evenly spaced numbers in a tensor's memory. They are less than a row apart."""
    stride = tensor.numel() // SAMPLED | 1
    if tensor.ndim < 2:
        return tensor.reshape(-1)[::stride]
    stride = max(1, min(stride, math.prod(tensor.shape[1:]) - 1))
    extent = 1 + sum((size - 1) * step for size, step in zip(tensor.shape, tensor.stride(), strict=True))
    return tensor.as_strided([-(-max(0, min(extent, tensor.numel())) // stride)], [stride])
