"""Lets the processes of a site under `torchrun` act as one member.

Rank 0 runs the node. DDP keeps the ranks' models equal during a round, and rank 0 broadcasts its outcome. Of a model
that FSDP2 has sharded, each rank gets its part: see `gathering`.
"""

import logging
import os
import re
import threading
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from datetime import timedelta

import torch
from torch import Tensor, distributed

from p2pnode.errors import ConfigError, P2PNodeError, with_remedy
from p2pnode.loop.entry_points import ATTACH, EntryPoint
from p2pnode.training.parameters.sharded import is_sharded

_WAIT = timedelta(days=365)
"""The other ranks wait as long as the network makes rank 0 wait. If its process ends, they fail at once."""

LATE_S = 30.0
"""Time after which a rank says that it waits for the others."""

_LOST = re.compile("gloo.*Connection (closed|reset) by peer|gloo.*Broken pipe|ncclRemoteError", re.DOTALL)


class RankEnded(P2PNodeError):
    """A call of `Ranks` has lost its connection to another process."""

    code = "attach.rank-ended"


def _rank_ended() -> RankEnded:
    """Return the error with which a rank stops when another rank of its site has ended."""
    return RankEnded(
        "another rank of this site has ended, so the site stops",
        remedy="see the output of that rank, which may have run out of memory. Start all ranks again, and the site "
        "rejoins",
    )


class Ranks:
    """The ranks of the default process group, or this process alone. All ranks must make the same calls.

    They use a gloo group of their own: the script's group has a timeout that a slow peer would exceed.

    Raises:
        ConfigError: if the script runs as several ranks without a process group.
    """

    def __init__(self, entry: EntryPoint = ATTACH) -> None:
        grouped = distributed.is_available() and distributed.is_initialized()
        if not grouped and "RANK" in os.environ and os.environ.get("WORLD_SIZE", "1") != "1":
            raise ConfigError(
                f"{entry.name}: the script runs as {os.environ['WORLD_SIZE']} ranks, but has no process group",
                remedy=entry.group_ranks,
                code="attach.no-process-group",
            )
        self.rank: int = distributed.get_rank() if grouped else 0
        self.count: int = distributed.get_world_size() if grouped else 1
        self.several, self.leads = self.count > 1, self.rank == 0
        self._group = None
        if self.several:
            text = with_remedy(
                f"{entry.name}: this rank waits for the others", remedy=f"call {entry.start} at every rank"
            )
            with saying_if_late(text):
                self._group = distributed.new_group(backend="gloo", timeout=_WAIT)

    def numbers(self, *values: int) -> list[int]:
        """The values of rank 0."""
        if not self.several:
            return list(values)
        shared = torch.tensor(values, dtype=torch.int64, device="cpu")
        with self._connected():
            distributed.broadcast(shared, 0, self._group)
        return shared.tolist()

    def all(self, holds: bool) -> bool:
        """Whether it holds at every rank."""
        shared = torch.tensor([holds], dtype=torch.int64, device="cpu")
        if self.several:
            with self._connected():
                distributed.all_reduce(shared, distributed.ReduceOp.MIN, self._group)
        return bool(shared)

    def floats(self, values: Sequence[float]) -> tuple[float, ...]:
        """The values of rank 0, however many."""
        [length] = self.numbers(len(values))
        shared = torch.tensor(values if self.leads else [0] * length, dtype=torch.float64, device="cpu")
        if length:
            self.tensors([shared])
        return tuple(shared.tolist())

    def tensors(self, tensors: Iterable[Tensor]) -> None:
        """Give these tensors the values that they have at rank 0, one at a time. Sharded ones stay as they are."""
        for tensor in (each for each in tensors if not is_sharded(each)) if self.several else ():
            shared = tensor.detach().cpu().contiguous()
            with self._connected():
                distributed.broadcast(_bytes(shared), 0, self._group)
            if not self.leads:
                tensor.detach().copy_(shared)
        torch.clear_autocast_cache()

    def send(self, tensor: Tensor, rank: int) -> None:
        """Only that rank takes part, by `receive`."""
        data = _bytes(tensor.cpu().contiguous())
        with self._connected():
            distributed.send(data, rank, self._group)

    def receive(self, tensor: Tensor, rank: int) -> None:
        """Give a tensor the values that this rank sends."""
        direct = tensor.is_cpu and tensor.is_contiguous()
        arrived = tensor if direct else torch.empty(tensor.shape, dtype=tensor.dtype, device="cpu")
        with self._connected():
            distributed.recv(_bytes(arrived), rank, self._group)
        if not direct:
            tensor.copy_(arrived)

    def close(self) -> None:
        """Close the group, so that no rank waits for this one."""
        if self._group is not None and distributed.is_initialized():
            distributed.destroy_process_group(self._group)
        self._group = None

    @contextmanager
    def _connected(self) -> Iterator[None]:
        """The group has no timeout that could pass, so a call fails only if it has lost a process."""
        if self._group is None:  # torch would take the script's group
            raise _rank_ended()
        try:
            yield
        except RuntimeError as error:
            raise _rank_ended() from error


@contextmanager
def saying_if_late(text: str) -> Iterator[None]:
    """Warn on this rank's terminal if the block takes `LATE_S`."""
    reminder = threading.Timer(LATE_S, logging.getLogger("p2pnode").warning, [text])
    reminder.start()
    try:
        yield
    finally:
        reminder.cancel()


def explain_lost_rank(error: BaseException | None) -> None:
    """Mostly the script's own collective is the first to miss a rank, and its error names only a connection."""
    if isinstance(error, RuntimeError) and _LOST.search(str(error)):
        error.add_note(f"p2pnode: {_rank_ended()}")


def _bytes(contiguous: Tensor) -> Tensor:
    """Gloo lacks some dtypes. A single number may have any stride."""
    return contiguous.as_strided([contiguous.numel()], [1]).view(torch.uint8)
