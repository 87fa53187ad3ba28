"""Finds the tensors that something other than their optimizer's gradient steps has changed in a round.

Scripts prune, clamp and load weights. If all sites make such a write, it must arrive whole in the common model. The
sites' factors do not add up exactly, so a written tensor is not weighed in that round.

The watch compares values on the tensors' device, and so waits for no GPU. Version counters would miss a write through
`.data`. They would also report a validation that swaps the weights and back.
"""

import math
from collections.abc import Sequence
from itertools import accumulate, count

import numpy as np
import torch
from torch import Tensor

from p2pnode.training.gradient_weighting.reach import Reach

SAMPLED = 1024
"""A sample has at least so many evenly spaced weights of a tensor, or all of them, and one of each row and column."""

ALWAYS_CHECKED = 2**22
"""The smallest tensors, with up to so many weights together, get checksums in every gap between two steps.

Two passes over a large model in every step would cost too much.
"""

CHECKED_GAPS = 2
"""All tensors get checksums in so many of a round's first gaps. That finds a constraint that acts after every step."""

_INTEGERS = {2: torch.int16, 4: torch.int32, 8: torch.int64}


class WriteWatch:
    """Compares some tensors, all on one device, before and after each step of their optimizer.

    In the gap between two steps, it sees any change of a checksum or of a sampled weight. A checksum stays if weights
    only swap places, or an even number change their signs. Inside a step, as in a closure or a hook, it sees a change
    of a sampled weight that is longer than the optimizer's `Reach`, or that leaves the weight at zero.

    Args:
        tensors: the memory of the watched weights. None is empty. The watch begins at their present values.
    """

    def __init__(self, tensors: Sequence[Tensor]) -> None:
        self._views = [sample_of(each) for each in tensors]
        self._lengths = [each.numel() for each in tensors]
        partly_sampled = (index for index, each in enumerate(tensors) if len(self._views[index]) < each.numel())
        self._checked = sorted(partly_sampled, key=lambda index: tensors[index].numel())
        self._bits = [tensors[index].view(_INTEGERS[tensors[index].itemsize]) for index in self._checked]
        self._always = sum(total <= ALWAYS_CHECKED for total in accumulate(each.numel() for each in self._bits))
        self._last, self._ended_steps = torch.cat(self._views), 0
        self._begin_round()
        self.accept()

    def _begin_round(self) -> None:
        self._changed, self._moved = torch.zeros_like(self._last, dtype=torch.bool), torch.zeros_like(self._last)
        self._first, self._steps = self._last, 0
        self._differing = self._changed.new_zeros(len(self._bits))
        self._checksums: Tensor | None = None

    def _present_checksums(self) -> Tensor | None:
        """Returns the sum of the bits of each tensor that this gap checks. No order of additions changes such a sum."""
        due = self._bits if self._steps < CHECKED_GAPS else self._bits[: self._always]
        return torch.stack([each.sum(dtype=each.dtype) for each in due]) if due else None

    def accept(self) -> None:
        """Takes the present weights as the new start, after the node itself has written them."""
        self._last, self._checksums = torch.cat(self._views), self._present_checksums()
        self._first = self._last

    def compare(self) -> None:
        """Records each change since the last step, or since `accept`, as a write."""
        last, self._last = self._last, torch.cat(self._views)
        self._changed = self._changed | (self._last != last)
        if (before := self._checksums) is not None:
            checked, others = self._differing[: len(before)], self._differing[len(before) :]
            self._differing = torch.cat([checked | (before != self._present_checksums()), others])
            self._checksums = None

    def stepped(self) -> None:
        """Records the change since `compare` as a step of the optimizer."""
        last, self._last = self._last, torch.cat(self._views)
        self._moved = torch.maximum(self._moved, (self._last - last).abs())
        self._steps += 1
        self._checksums = self._present_checksums()

    def end_round(self) -> Tensor:
        """Returns the evidence of this round for `written`, still on its device, and begins the next round.

        It holds the longest step of each sampled weight, or infinity if the weight was written between two steps or has
        become zero. Each weight's larger magnitude of the round's start and end follows, and then one number for each
        tensor with checksums, which is 1 if these have differed.
        """
        self.compare()
        moved = self._moved.masked_fill(self._changed | ((self._first != 0) & (self._last == 0)), math.inf)
        magnitudes = torch.maximum(self._first.abs(), self._last.abs())
        evidence = torch.cat([moved, magnitudes, self._differing.to(moved.dtype)])
        self._ended_steps = self._steps
        self._begin_round()
        return evidence

    def written(self, evidence: Tensor, reaches: Sequence[Reach]) -> list[bool]:
        """Returns for each tensor whether it was written.

        Args:
            evidence: the last result of `end_round`, on the CPU.
            reaches: the bounds of each tensor's steps in that round.
        """
        moves, magnitudes, differing = np.split(evidence.float().numpy(), [len(self._last), 2 * len(self._last)])
        written, start = np.empty(len(self._views), bool), 0
        for index, (view, length, reach) in enumerate(zip(self._views, self._lengths, reaches, strict=True)):
            own, epsilon = slice(start, start := start + len(view)), torch.finfo(view.dtype).eps
            written[index] = not reach.explains(moves[own], magnitudes[own], length, self._ended_steps, epsilon)
        written[self._checked] |= differing > 0
        return list(written)


def sample_of(tensor: Tensor) -> Tensor:
    """Returns a flat view of evenly spaced numbers in a tensor's memory.

    Their distance is less than the length of a row or a column, and has no factor in common with the tensor's size. So
    the sample meets every row, every column, and every position of a convolution's kernel.
    """
    if tensor.ndim < 2:
        return tensor.reshape(-1)[:: tensor.numel() // SAMPLED | 1]
    length = tensor.numel()
    widest = max(1, min(length // SAMPLED, len(tensor), length // len(tensor)))
    stride = next(each for each in count(widest, -1) if math.gcd(each, length) == 1)
    extent = 1 + sum((size - 1) * step for size, step in zip(tensor.shape, tensor.stride(), strict=True))
    return tensor.as_strided([-(-min(extent, length) // stride)], [stride])
