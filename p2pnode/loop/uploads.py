"""Writes values from the CPU into a script's tensors, without a wait for each tensor that is on a GPU."""

from collections import defaultdict
from collections.abc import Iterable

import torch
from torch import Tensor

from p2pnode.training.devices import CPU
from p2pnode.training.host_copies import uploaded
from p2pnode.training.parameters.tensors import is_dense

JOINED_BYTES_MAX = 2**22
"""Small tensors are joined into uploads of at most this many bytes, which bounds the memory that they take on a GPU.

A larger tensor is copied directly, and the host waits for it.
"""


def overwrite(pairs: Iterable[tuple[Tensor, Tensor]]) -> None:
    """Copies the second tensor of each pair, which is on the CPU, into the first, which may have any device and dtype.

    Both tensors have the same shape.
    """
    waiting: list[tuple[Tensor, Tensor]] = []
    filled = 0
    for target, source in pairs:
        if target.is_cpu or not is_dense(target) or target.nbytes > JOINED_BYTES_MAX:
            target.copy_(source)
            continue
        if filled + target.nbytes > JOINED_BYTES_MAX:
            _upload(waiting)
            waiting, filled = [], 0
        waiting.append((target, source))
        filled += target.nbytes
    _upload(waiting)


def _upload(pairs: Iterable[tuple[Tensor, Tensor]]) -> None:
    """Writes the pairs by one upload for each device and dtype."""
    alike = defaultdict(list)
    for target, source in pairs:
        alike[target.device, target.dtype].append((target, source))
    for (device, dtype), group in alike.items():
        sizes = [target.numel() for target, _ in group]
        joined = torch.empty(sum(sizes), dtype=dtype, device=CPU)
        for (target, source), place in zip(group, joined.split_with_sizes(sizes), strict=True):
            place.view(target.shape).copy_(source)
        for (target, _), values in zip(group, uploaded(joined, device).split_with_sizes(sizes), strict=True):
            target.copy_(values.view(target.shape))
