"""Lets the processes (ranks) that `torchrun` starts at a site act as one member.

Rank 0 runs the node. DDP keeps the ranks' models equal during a round, and rank 0 broadcasts the round's outcome. If
FSDP2 has sharded the model, each rank gets only its own part: see `gathering`.
"""

import logging
import os
import re
import threading
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from datetime import timedelta

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, distributed

from p2pnode.errors import ConfigError, P2PNodeError, with_remedy
from p2pnode.loop.entry_points import ATTACH, EntryPoint
from p2pnode.training.devices import CPU
from p2pnode.training.host_copies import each_on_host, overwrite
from p2pnode.training.parameters.sharded import is_sharded

_WAIT = timedelta(days=365)
"""This timeout of the ranks' own process group is so long that it never passes.

The other ranks must wait as long as the network makes rank 0 wait. If the process of rank 0 ends, they still fail at
once.
"""

LATE_S = 30.0
"""A rank prints a warning after it has waited this many seconds for the other ranks."""

_INTERFACE = "set GLOO_SOCKET_IFNAME at each rank to the network interface that reaches the other hosts, such as eth0"
"""Gloo listens at the address of its host's name. That may be a loopback address, also where NCCL finds a route."""

_LOST = re.compile("gloo.*Connection (closed|reset) by peer|gloo.*Broken pipe|ncclRemoteError", re.DOTALL)


class RankEnded(P2PNodeError):
    """Reports that a call of `Ranks` has lost its connection to another process of the same script."""

    code = "attach.rank-ended"


def _rank_ended() -> RankEnded:
    """Returns the error with which a rank stops when another rank of its site has ended."""
    return RankEnded(
        "another rank of this site has ended, so the site stops",
        remedy="see the output of that rank, which may have run out of memory. Start all ranks again, and the site "
        "rejoins",
    )


class Ranks:
    """Passes numbers and tensors between the processes (ranks) of one training script under `torchrun`.

    It covers the ranks of torch's default process group, or this process alone if there is no group. All ranks must
    make the same calls. They use a gloo group of their own, because the script's group has a timeout that a slow peer
    would exceed.

    Attributes:
        rank: This is the index of this process, counted from 0.
        count: The script runs as this many processes.
        several: This is True if there is more than one process.
        leads: This is True at rank 0, which runs the node.

    Raises:
        ConfigError: The script runs as several ranks without a process group.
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
            remedy = f"call {entry.start} at every rank. If the ranks run on several hosts, {_INTERFACE}"
            with saying_if_late(with_remedy(f"{entry.name}: this rank waits for the others", remedy=remedy)):
                try:
                    self._group = distributed.new_group(backend="gloo", timeout=_WAIT)
                except RuntimeError as error:
                    error.add_note(f"p2pnode: {with_remedy('the ranks could not connect by gloo', _INTERFACE)}")
                    raise

    def numbers(self, *values: int) -> list[int]:
        """Broadcasts integers from rank 0, and returns its values at every rank. All ranks must pass equally many."""
        if not self.several:
            return list(values)
        shared = torch.tensor(values, dtype=torch.int64, device="cpu")
        with self._connected():
            distributed.broadcast(shared, 0, self._group)
        return shared.tolist()

    def all(self, holds: bool) -> bool:
        """Returns True at every rank if all ranks have passed True, and otherwise False."""
        shared = torch.tensor([holds], dtype=torch.int64, device="cpu")
        if self.several:
            with self._connected():
                distributed.all_reduce(shared, distributed.ReduceOp.MIN, self._group)
        return bool(shared)

    def add_up(self, numbers: NDArray[np.float64]) -> None:
        """Replaces a vector at every rank by its sum over all ranks."""
        if self.several:
            with self._connected():
                distributed.all_reduce(torch.from_numpy(numbers), distributed.ReduceOp.SUM, self._group)

    def floats(self, values: Sequence[float]) -> tuple[float, ...]:
        """Broadcasts floats from rank 0, and returns its values at every rank. The other ranks need not know how many
        there are.
        """
        [length] = self.numbers(len(values))
        shared = torch.tensor(values if self.leads else [0] * length, dtype=torch.float64, device="cpu")
        if length:
            self.tensors([shared])
        return tuple(shared.tolist())

    def tensors(self, tensors: Iterable[Tensor]) -> None:
        """Overwrites these tensors at every rank with the values that they have at rank 0, one tensor at a time.

        Only rank 0 downloads its tensors from a GPU. Sharded tensors stay as they are.
        """
        whole = [each.detach() for each in tensors if not is_sharded(each)] if self.several else []
        if self.leads:
            for tensor in each_on_host(whole, copied=False):
                self._broadcast(tensor)
        else:
            overwrite((tensor, self._broadcast(tensor)) for tensor in whole)
        torch.clear_autocast_cache()

    def _broadcast(self, tensor: Tensor) -> Tensor:
        """Returns on the CPU the values that this tensor has at rank 0. There, it must be on the CPU already."""
        shared = tensor.contiguous() if tensor.is_cpu else torch.empty(tensor.shape, dtype=tensor.dtype, device=CPU)
        with self._connected():
            distributed.broadcast(_bytes(shared), 0, self._group)
        return shared

    def send(self, tensor: Tensor, rank: int) -> None:
        """Sends a tensor to one rank, which must call `receive`. The other ranks take no part."""
        data = _bytes(tensor.cpu().contiguous())
        with self._connected():
            distributed.send(data, rank, self._group)

    def receive(self, tensor: Tensor, rank: int) -> None:
        """Overwrites a tensor in place with the values that the given rank sends by `send`."""
        direct = tensor.is_cpu and tensor.is_contiguous()
        arrived = tensor if direct else torch.empty(tensor.shape, dtype=tensor.dtype, device="cpu")
        with self._connected():
            distributed.recv(_bytes(arrived), rank, self._group)
        if not direct:
            tensor.copy_(arrived)

    def close(self) -> None:
        """Destroys the ranks' own process group, so that no other rank keeps waiting for this one."""
        if self._group is not None and distributed.is_initialized():
            distributed.destroy_process_group(self._group)
        self._group = None

    @contextmanager
    def _connected(self) -> Iterator[None]:
        """Surrounds a call to the process group, and raises `RankEnded` if the call fails or the group is closed.

        The group's timeout never passes, so a call fails only if it has lost a process.
        """
        # Given no group, torch would use the script's own.
        if self._group is None:
            raise _rank_ended()
        try:
            yield
        except RuntimeError as error:
            raise _rank_ended() from error


@contextmanager
def saying_if_late(text: str) -> Iterator[None]:
    """Prints this warning on this process's terminal if the body of the context takes longer than `LATE_S` seconds."""
    reminder = threading.Timer(LATE_S, logging.getLogger("p2pnode").warning, [text])
    reminder.start()
    try:
        yield
    finally:
        reminder.cancel()


def explain_lost_rank(error: BaseException | None) -> None:
    """Adds a note with cause and remedy to an error of gloo or NCCL that means that another rank has ended.

    The script's own collective operation is usually the first to miss a rank, and its error names only a connection.
    Other errors stay as they are.
    """
    if isinstance(error, RuntimeError) and _LOST.search(str(error)):
        error.add_note(f"p2pnode: {_rank_ended()}")


def _bytes(contiguous: Tensor) -> Tensor:
    """Returns a flat view of a contiguous tensor as bytes, since gloo cannot send some dtypes."""
    # The stride is set anew, because a tensor with a single number may have any stride.
    return contiguous.as_strided([contiguous.numel()], [1]).view(torch.uint8)
