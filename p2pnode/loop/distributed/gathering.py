"""Lets rank 0 read and write the weights that FSDP2 has spread over a site's ranks.

The rule weighs whole updates, so a site has one node, and the other ranks only serve their shards. They do so while
they wait for rank 0. It asks for a few rows of one weight at a time, which pass through the CPU and the node's own gloo
group. So no device holds more than its shards, and no request leaves a state behind.
"""

import math
import threading
import zlib
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from enum import IntEnum
from itertools import product
from typing import Any

import torch
from torch import Tensor, nn

from p2pnode.errors import ConfigError, Interrupted
from p2pnode.loop.distributed.ranks import Ranks
from p2pnode.loop.site import Position, State
from p2pnode.training.parameters import sharded
from p2pnode.training.parameters.flat_model import is_finite, require_finite
from p2pnode.training.parameters.sharded import Box, box_of, is_sharded, local
from p2pnode.training.parameters.transfers import Transfers

PIECE = 2**20
"""Numbers in a request, unless one row is longer. It bounds the memory that gathering takes at each rank."""


class _Request(IntEnum):
    READ = 0
    WRITE = 1
    CHECK = 2


class Shards:
    """The sharded weights of a module, maybe none. At rank 0, it is their `Access` while it is `opened`."""

    def __init__(self, module: nn.Module) -> None:
        layers = filter(sharded.is_gathering, module.modules())
        self._groups = [group for layer in layers for group in sharded.groups_of(layer)]
        self.reshard()
        named = {name: each for name, each in (*module.named_parameters(), *module.named_buffers()) if is_sharded(each)}
        self._names, self._weights = list(named), list(named.values())
        self._indices = {id(each): index for index, each in enumerate(self._weights)}
        self._places: dict[object, dict[int, tuple[int, ...]]] = {}
        """Of each mesh: the place of each rank in it."""
        self._lock, self.is_open = threading.Lock(), False

    def __bool__(self) -> bool:
        return bool(self._weights)

    def __contains__(self, weight: Tensor) -> bool:
        return id(weight) in self._indices

    def reshard(self) -> None:
        """After a pass without a backward pass, FSDP2 keeps gathered copies. They would hide and outlive each write.

        All ranks must call this alike, or only some would gather in the next pass. Torch's public `reshard` keeps a
        prefetched copy, and that of a pass which has raised an exception.
        """
        for group in self._groups:
            group.wait_for_unshard()
            group._to_sharded()
        pinned = {each.device for each in self._groups if getattr(each.offload_policy, "pin_memory", False)}
        for device in pinned:  # it may still have to read the shards that the CPU is about to write
            torch.get_device_module(device).synchronize(device)

    def connect(self, ranks: Ranks) -> None:
        """All ranks call this before anything else.

        Raises:
            ConfigError: unless all of them hold parts of the same weights, as their placements say.
        """
        self._ranks = ranks
        layout = zlib.crc32(repr([(each.shape, each.dtype) for each in self._weights]).encode())
        alike = ranks.numbers(layout) == [layout]
        fitting = [self._fits(each) for each in self._weights]
        if not ranks.all(alike and all(fitting)):
            name = next((name for name, fits in zip(self._names, fitting, strict=True) if not fits), "a weight")
            raise ConfigError(
                f"model: {name} is not sharded over all {ranks.count} ranks, as under pipeline parallelism",
                remedy="give each rank the whole model, and fully_shard a mesh of all ranks",
                code="model.not-sharded-over-all-ranks",
            )

    def _fits(self, weight: Any) -> bool:  # noqa: ANN401  a DTensor
        mesh = weight.device_mesh
        if mesh not in self._places:
            self._places[mesh] = dict(zip(mesh.mesh.flatten().tolist(), product(*map(range, mesh.shape)), strict=True))
        if sorted(self._places[mesh]) != list(range(self._ranks.count)):
            return False
        shape = tuple(each.stop - each.start for each in self.own_box(weight))
        return local(weight).shape == shape or local(weight).numel() == math.prod(shape) == 0

    def own_box(self, weight: Tensor) -> Box:
        """This rank's part of any weight."""
        if not is_sharded(weight):
            return ()
        return box_of(weight, self._places[weight.device_mesh][self._ranks.rank])  # type: ignore[attr-defined]

    # At rank 0.

    @contextmanager
    def opened(self) -> Iterator[None]:
        """Inside, the other ranks must `serve` whenever they get the state `SHARDS`."""
        self.reshard()
        self.is_open = True
        try:
            with sharded.opened(self):
                yield
        finally:
            with self._lock:
                self.is_open = False

    def read(self, weight: Tensor) -> Iterator[Tensor]:
        for rows in _requests(weight):
            piece = torch.empty(_rows(weight, rows), dtype=weight.dtype, device="cpu")
            with self._asking(_Request.READ, weight, rows):
                for rank, in_piece, in_shard in self._parts(weight, rows, replicas=False):
                    if rank:
                        self._ranks.receive(piece[in_piece], rank)
                    else:
                        piece[in_piece].copy_(_shard(weight)[in_shard])
            yield piece

    def write(self, weight: Tensor, source: Tensor) -> None:
        for rows in _requests(weight):
            piece = _shard(source)[rows].to("cpu", weight.dtype)
            with self._asking(_Request.WRITE, weight, rows):
                for rank, in_piece, in_shard in self._parts(weight, rows, replicas=True):
                    if rank:
                        self._ranks.send(piece[in_piece], rank)
                    else:
                        _shard(weight)[in_shard].copy_(piece[in_piece])

    def is_finite(self, weight: Tensor) -> bool:
        """Each rank checks its own part, so no weight travels."""
        with self._asking(_Request.CHECK, weight, slice(0, 0)):
            return self._ranks.all(is_finite(local(weight).float()))

    @contextmanager
    def _asking(self, request: _Request, weight: Tensor, rows: slice) -> Iterator[None]:
        with self._lock:
            if not self.is_open:
                raise Interrupted("the training loop was left")
            try:
                self._ranks.numbers(*Position(State.SHARDS))
                self._ranks.numbers(request, self._indices[id(weight)], rows.start, rows.stop)
                yield
            except BaseException:
                self._ranks.close()  # a rank that waits for its part would never answer another call
                raise

    # At the other ranks.

    def serve(self) -> None:
        """Answer one request."""
        request, index, start, stop = self._ranks.numbers(0, 0, 0, 0)
        weight, writes = self._weights[index], request == _Request.WRITE
        if request == _Request.CHECK:
            self._ranks.all(is_finite(local(weight).float()))
            return
        for rank, _, in_shard in self._parts(weight, slice(start, stop), replicas=writes):
            if rank == self._ranks.rank:
                (self._ranks.receive if writes else self._ranks.send)(_shard(weight)[in_shard], 0)

    def _parts(self, weight: Any, rows: slice, *, replicas: bool) -> Iterator[tuple[int, Box, slice]]:  # noqa: ANN401
        """Each rank that holds some of these rows, where they are among them, and where in its shard.

        Without `replicas`, only the ranks of the replica that rank 0 belongs to.
        """
        places = self._places[weight.device_mesh]
        copied = [axis for axis, each in enumerate(weight.placements) if not (each.is_shard() or replicas)]
        for rank, place in places.items():
            held, *others = box_of(weight, place) or (slice(0, 1),)
            start, stop = max(held.start, rows.start), min(held.stop, rows.stop)
            holds = start < stop and all(each.start < each.stop for each in others)
            if holds and all(place[axis] == places[0][axis] for axis in copied):
                in_piece = (slice(start - rows.start, stop - rows.start), *others)
                yield rank, in_piece, slice(start - held.start, stop - held.start)


class ShardedTransfers(Transfers):
    """For tensors of which some are sharded. Rank 0 makes all calls."""

    def __init__(self, shards: Shards) -> None:
        super().__init__()
        self._shards = shards

    def follow(self, tensors: Sequence[Tensor]) -> None:  # type: ignore[override]
        super().follow([each for each in tensors if not is_sharded(each)])

    def write(self, vector: Tensor, tensors: Sequence[Tensor]) -> None:
        for tensor, values in zip(tensors, vector.split_with_sizes([each.numel() for each in tensors]), strict=True):
            if is_sharded(tensor):
                self._shards.write(tensor, values.view(tensor.shape))
            else:
                super().write(values, [tensor])

    def add_difference(self, tensors: Sequence[Tensor], base: Tensor, into: Tensor, t: int) -> None:
        for tensor in tensors:
            if not (self._shards.is_finite(tensor) if is_sharded(tensor) else is_finite(tensor.float())):
                require_finite(torch.tensor(math.nan), t)
        end = 0
        for piece in (piece for tensor in tensors for piece in sharded.pieces(tensor)):
            place = slice(end, end := end + piece.numel())
            super().add_difference([piece], base[place], into[place], t)


def _shard(weight: Tensor) -> Tensor:
    """A single number counts as one row."""
    return local(weight) if weight.ndim else local(weight).view(1)


def _rows(weight: Tensor, rows: slice) -> tuple[int, ...]:
    return (rows.stop - rows.start, *weight.shape[1:])


def _requests(weight: Tensor) -> Iterator[slice]:
    count = weight.shape[0] if weight.ndim else 1
    step = max(1, PIECE * count // max(1, weight.numel()))
    return (slice(start, min(start + step, count)) for start in range(0, count, step))
