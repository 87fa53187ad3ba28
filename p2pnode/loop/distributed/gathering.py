"""Lets rank 0 read and write whole weights that FSDP2 has sharded over the processes (ranks) of a site.

The aggregation rule weighs whole updates, so a site has one node, and the other ranks only serve their shards. They do
so while they wait for rank 0. Rank 0 asks for a few rows of one weight at a time, which pass through the CPU and the
node's own gloo group. So no device holds more than its shards, and no request leaves any state behind.
"""

import math
import threading
import zlib
from collections.abc import Callable, Iterator, Sequence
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
"""One request of rank 0 covers at most this many numbers of a sharded weight, unless a single row is longer.

This bounds the memory that gathering takes at each rank.
"""


class _Request(IntEnum):
    """Says what rank 0 wants of a sharded weight: to read rows, to write rows, or to check that it is finite."""

    READ = 0
    WRITE = 1
    CHECK = 2


class Shards:
    """Lets rank 0 read and write the weights of a module that FSDP2 has sharded over several processes (ranks).

    The object is false if the module has no sharded weights. Inside `opened`, it is the `Access` through which other
    code at rank 0 reaches these weights. The other ranks answer by `serve`.
    """

    def __init__(self, module: nn.Module) -> None:
        layers = filter(sharded.is_gathering, nn.Module.modules(module))
        self._groups = [group for layer in layers for group in sharded.groups_of(layer)]
        self.reshard()
        named = {name: each for name, each in (*module.named_parameters(), *module.named_buffers()) if is_sharded(each)}
        self._names, self._weights = list(named), list(named.values())
        self._indices = {id(each): index for index, each in enumerate(self._weights)}
        self._places: dict[object, dict[int, tuple[int, ...]]] = {}
        """This maps each device mesh to the coordinates of each rank in that mesh."""
        self._lock, self.is_open = threading.Lock(), False

    def __bool__(self) -> bool:
        return bool(self._weights)

    def __contains__(self, weight: Tensor) -> bool:
        return id(weight) in self._indices

    def reshard(self) -> None:
        """Makes FSDP2 drop its gathered copies of the weights, so that the module holds only its shards.

        FSDP2 keeps such copies after a forward pass without a backward pass. They would hide each write to the shards,
        and outlive it. All ranks must call this alike, or only some would gather in the next pass.

        It uses private methods, because torch's public `reshard` keeps a prefetched copy, and the copy of a pass that
        has raised an exception.
        """
        for group in self._groups:
            group.wait_for_unshard()
            group._to_sharded()
        pinned = {each.device for each in self._groups if getattr(each.offload_policy, "pin_memory", False)}
        # A device may still have to read the pinned shards that the CPU is about to write.
        for device in pinned:
            torch.get_device_module(device).synchronize(device)

    def connect(self, ranks: Ranks) -> None:
        """Stores the ranks to communicate with, and checks that the weights are sharded over all of them.

        All ranks must call this before they read, write or serve a weight.

        Raises:
            ConfigError: The ranks do not all hold parts of the same weights, in the way that the weights' placements
                say.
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
        """Returns True if this weight's mesh spans all ranks, and this rank's shard has the shape that its place
        implies.
        """
        mesh = weight.device_mesh
        if mesh not in self._places:
            self._places[mesh] = dict(zip(mesh.mesh.flatten().tolist(), product(*map(range, mesh.shape)), strict=True))
        if sorted(self._places[mesh]) != list(range(self._ranks.count)):
            return False
        shape = tuple(each.stop - each.start for each in self.own_box(weight))
        return local(weight).shape == shape or local(weight).numel() == math.prod(shape) == 0

    def own_box(self, weight: Tensor) -> Box:
        """Returns the slices that select this rank's part of the whole weight. The tuple is empty if the weight is not
        sharded.
        """
        if not is_sharded(weight):
            return ()
        return box_of(weight, self._places[weight.device_mesh][self._ranks.rank])  # type: ignore[attr-defined]

    # Rank 0 uses the methods below.

    @contextmanager
    def opened(self) -> Iterator[None]:
        """Allows rank 0 to read and write the sharded weights inside this context.

        During that time, the other ranks must call `serve` whenever rank 0 broadcasts the state `SHARDS`.
        """
        self.reshard()
        self.is_open = True
        try:
            with sharded.opened(self):
                yield
        finally:
            with self._lock:
                self.is_open = False

    def read(self, weight: Tensor) -> Iterator[Tensor]:
        """Gathers a sharded weight from all ranks, and yields it on the CPU, a few rows at a time. Only rank 0 calls
        it.
        """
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
        """Sets a sharded weight to the values of the whole tensor `source`, by sending each rank its part. Only rank 0
        calls it.
        """
        for rows in _requests(weight):
            piece = _shard(source)[rows].to("cpu", weight.dtype)
            with self._asking(_Request.WRITE, weight, rows):
                for rank, in_piece, in_shard in self._parts(weight, rows, replicas=True):
                    if rank:
                        self._ranks.send(piece[in_piece], rank)
                    else:
                        _shard(weight)[in_shard].copy_(piece[in_piece])

    def is_finite(self, weight: Tensor) -> bool:
        """Returns True if a sharded weight has no NaN or infinity. Each rank checks its own part, so no weight is
        sent.
        """
        with self._asking(_Request.CHECK, weight, slice(0, 0)):
            return self._ranks.all(is_finite(local(weight).float()))

    @contextmanager
    def _asking(self, request: _Request, weight: Tensor, rows: slice) -> Iterator[None]:
        """Announces a request for these rows of a weight to the other ranks. The body of the context then transfers the
        data.

        Raises:
            Interrupted: The other ranks no longer listen, because the training loop was left.
        """
        with self._lock:
            if not self.is_open:
                raise Interrupted("the training loop was left")
            try:
                self._ranks.numbers(*Position(State.SHARDS))
                self._ranks.numbers(request, self._indices[id(weight)], rows.start, rows.stop)
                yield
            except BaseException:
                # A rank that still waits for its part would never answer another call.
                self._ranks.close()
                raise

    # The other ranks answer by the method below.

    def serve(self) -> None:
        """Answers one request of rank 0, by sending, receiving or checking this rank's part of a sharded weight."""
        request, index, start, stop = self._ranks.numbers(0, 0, 0, 0)
        weight, writes = self._weights[index], request == _Request.WRITE
        if request == _Request.CHECK:
            self._ranks.all(is_finite(local(weight).float()))
            return
        for rank, _, in_shard in self._parts(weight, slice(start, stop), replicas=writes):
            if rank == self._ranks.rank:
                (self._ranks.receive if writes else self._ranks.send)(_shard(weight)[in_shard], 0)

    def _parts(self, weight: Any, rows: slice, *, replicas: bool) -> Iterator[tuple[int, Box, slice]]:  # noqa: ANN401
        """Yields each rank that holds some of these rows of a sharded weight, and says where its part lies.

        Each item has the rank, the slices of its part within the requested rows, and the slice of those rows within its
        shard. If `replicas` is False, only the ranks of the replica to which rank 0 belongs are yielded.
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
    """Moves values between a flat vector and a model's tensors, of which some are sharded over several ranks.

    Only rank 0 calls its methods.
    """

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

    def read(self, tensors: Sequence[Tensor], into: Tensor) -> None:
        end = 0
        for piece in (piece for tensor in tensors for piece in sharded.pieces(tensor)):
            super().read([piece], into[end : (end := end + piece.numel())])

    def _require_finite(self, tensors: Sequence[Tensor], t: int) -> None:
        for tensor in tensors:
            if not (self._shards.is_finite(tensor) if is_sharded(tensor) else is_finite(tensor.float())):
                require_finite(torch.tensor(math.nan, device="cpu"), t)

    def _each_change(
        self, tensors: Sequence[Tensor], base: Tensor, use: Callable[[Tensor, slice], None], begin: int = 0
    ) -> None:
        for piece in (piece for tensor in tensors for piece in sharded.pieces(tensor)):
            super()._each_change([piece], base, use, begin)
            begin += piece.numel()


def _shard(weight: Tensor) -> Tensor:
    """Returns this rank's part of a weight with at least one dimension, so that a single number counts as one row."""
    return local(weight) if weight.ndim else local(weight).view(1)


def _rows(weight: Tensor, rows: slice) -> tuple[int, ...]:
    """Returns the shape of these rows of the whole weight."""
    return (rows.stop - rows.start, *weight.shape[1:])


def _requests(weight: Tensor) -> Iterator[slice]:
    """Splits a weight's rows into consecutive slices of at most `PIECE` numbers each, but of at least one row."""
    count = weight.shape[0] if weight.ndim else 1
    step = max(1, PIECE * count // max(1, weight.numel()))
    return (slice(start, min(start + step, count)) for start in range(0, count, step))
