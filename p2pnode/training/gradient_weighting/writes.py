"""Finds the tensors that something other than their optimizer's gradient steps has changed in a round.

Scripts prune, clamp and load weights. If all sites make such a write, it must arrive whole in the common model. The
sites' factors do not add up exactly, so a written tensor is not weighed in that round.

The watch compares values on the tensors' device, and so waits for no GPU. Version counters would miss a write through
`.data`. They would also report a validation that swaps the weights and back.
"""

import math
from collections.abc import Sequence
from itertools import accumulate, count
from typing import Any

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

type _Array = Any
"""This is a tensor or a NumPy array. Both have all the operations that a watch needs."""


class WriteWatch:
    """Compares some tensors, all on one device, before and after each step of their optimizer.

    In the gap between two steps, it sees any change of a checksum or of a sampled weight. A checksum stays if weights
    only swap places, or an even number change their signs. Inside a step, as in a closure or a hook, it sees a change
    of a sampled weight that is longer than the optimizer's `Reach`, or that leaves the weight at zero.

    NumPy computes with float32 on the CPU, where its short operations take a fraction of the time of torch's.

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
        self._xp: Any = np if all(each.is_cpu and each.dtype == torch.float32 for each in tensors) else torch
        self._addresses: list[int] = []
        self._arrays: list[Sequence[_Array]] = [self._views, self._bits]
        self._steps = self._ended_steps = 0
        self.accept()
        self._forget_changes()

    def _forget_changes(self) -> None:
        xp = self._xp
        self._changed, self._moved = xp.zeros_like(self._last, dtype=xp.bool), xp.zeros_like(self._last)
        self._differing = xp.zeros(len(self._bits), dtype=xp.bool, device=self._last.device)

    def _look(self, *, with_checksums: bool = True) -> tuple[_Array, _Array | None]:
        """Returns the sampled weights, and the sum of the bits of each tensor that this gap checks.

        No order of additions changes such a sum.
        """
        # Unlike `Tensor.numpy`, DLPack leaves a storage resizable. No array follows a storage to a new address.
        if self._xp is np and (addresses := [each.data_ptr() for each in self._views]) != self._addresses:
            self._arrays = [list(map(np.from_dlpack, each)) for each in (self._views, self._bits)]
            self._addresses = addresses
        views, bits = self._arrays
        due = bits if self._steps < CHECKED_GAPS else bits[: self._always]
        sums = [each.sum(dtype=each.dtype) for each in due if with_checksums]
        stack: Any = np.array if self._xp is np else torch.stack
        return self._xp.concatenate(views), stack(sums) if sums else None

    def accept(self) -> None:
        """Takes the present weights as the new start, after the node itself has written them."""
        self._last, self._checksums = self._look()
        self._first = self._last

    def compare(self) -> None:
        """Records each change since the last step, or since `accept`, as a write."""
        last, before = self._last, self._checksums
        self._last, after = self._look(with_checksums=before is not None)
        self._changed = self._changed | (self._last != last)
        if before is not None:
            checked, others = self._differing[: len(before)], self._differing[len(before) :]
            self._differing = self._xp.concatenate([checked | (before != after), others])
            self._checksums = None

    @np.errstate(all="ignore")
    def stepped(self) -> None:
        """Records the change since `compare` as a step of the optimizer."""
        last, self._steps = self._last, self._steps + 1
        self._last, self._checksums = self._look()
        self._moved = self._xp.maximum(self._moved, abs(self._last - last))

    def end_round(self) -> Tensor:
        """Returns the evidence of this round for `written`, still on its device, and begins the next round.

        It holds the longest step of each sampled weight, or infinity if the weight was written between two steps or has
        become zero. Each weight's larger magnitude of the round's start and end follows, and then one number for each
        tensor with checksums, which is 1 if these have differed.
        """
        self.compare()
        xp, first, last = self._xp, self._first, self._last
        moved = xp.where(self._changed | ((first != 0) & (last == 0)), math.inf, self._moved)
        differing = xp.asarray(self._differing, dtype=moved.dtype, device=moved.device)
        evidence = xp.concatenate([moved, xp.maximum(abs(first), abs(last)), differing])
        self._first, self._ended_steps, self._steps = last, self._steps, 0
        self._forget_changes()
        return torch.as_tensor(evidence, device=evidence.device)

    def written(self, evidence: Tensor, reaches: Sequence[Reach]) -> list[bool]:
        """Returns for each tensor whether it was written.

        Args:
            evidence: the last result of `end_round`, on the CPU.
            reaches: the bounds of each tensor's steps in that round.
        """
        numbers, sampled = evidence.float().numpy(), len(self._last)
        moves, magnitudes, differing = numbers[:sampled], numbers[sampled : 2 * sampled], numbers[2 * sampled :]
        written, start = np.empty(len(self._views), bool), 0
        for index, (view, length, reach) in enumerate(zip(self._views, self._lengths, reaches, strict=True)):
            own, epsilon = slice(start, start := start + view.numel()), torch.finfo(view.dtype).eps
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
