"""Lets the processes of a site under `torchrun` act as one member.

DDP keeps their models equal during a round. Rank 0 runs the node, and broadcasts the outcome of each round.
"""

import logging
import os
import threading
from collections.abc import Iterable, Sequence
from datetime import timedelta

import torch
from torch import Tensor, distributed

from p2pnode.errors import ConfigError

_WAIT = timedelta(days=365)
"""The other ranks wait as long as the network makes rank 0 wait. If its process ends, they fail at once."""

LATE_S = 30.0
"""Time after which a rank says that it waits for the others to attach."""


class Ranks:
    """The ranks of the default process group, or this process alone. All ranks must make the same calls.

    They use a gloo group of their own: the script's group has a timeout that a slow peer would exceed.

    Raises:
        ConfigError: if the script runs as several ranks without a process group.
    """

    def __init__(self) -> None:
        grouped = distributed.is_available() and distributed.is_initialized()
        if not grouped and "RANK" in os.environ and os.environ.get("WORLD_SIZE", "1") != "1":
            raise ConfigError(
                f"attach: the script runs as {os.environ['WORLD_SIZE']} ranks, but has no process group. Remedy: call "
                "torch.distributed.init_process_group before, and attach the DistributedDataParallel model"
            )
        self.several: bool = grouped and distributed.get_world_size() > 1
        self.leads: bool = not grouped or distributed.get_rank() == 0
        self._group = None
        if self.several:
            text = "attach: this rank waits for the others. Remedy: attach at every rank, not only at rank 0"
            reminder = threading.Timer(LATE_S, logging.getLogger("p2pnode").warning, [text])
            reminder.start()
            try:
                self._group = distributed.new_group(backend="gloo", timeout=_WAIT)
            finally:
                reminder.cancel()

    def numbers(self, *values: int) -> list[int]:
        """The values of rank 0."""
        if not self.several:
            return list(values)
        shared = torch.tensor(values, dtype=torch.int64, device="cpu")
        distributed.broadcast(shared, 0, self._group)
        return shared.tolist()

    def floats(self, values: Sequence[float]) -> tuple[float, ...]:
        """The values of rank 0, however many."""
        [length] = self.numbers(len(values))
        shared = torch.tensor(values if self.leads else [0] * length, dtype=torch.float64, device="cpu")
        if length:
            self.tensors([shared])
        return tuple(shared.tolist())

    def tensors(self, tensors: Iterable[Tensor]) -> None:
        """Give these tensors the values that they have at rank 0, one at a time."""
        for tensor in tensors if self.several else ():
            shared = tensor.detach().cpu().contiguous()
            distributed.broadcast(shared.view(-1).view(torch.uint8), 0, self._group)
            if not self.leads:
                tensor.detach().copy_(shared)
                torch.clear_autocast_cache()

    def close(self) -> None:
        """Close the group, so that no rank waits for this one."""
        if self._group is not None and distributed.is_initialized():
            distributed.destroy_process_group(self._group)
        self._group = None
