"""Holds values that a model's weights had earlier, or are to take later, and writes them into the weights.

Each process (rank) of a script holds the values of its own part of the model.
"""

from collections.abc import Iterable, Iterator, Sequence
from itertools import accumulate
from pathlib import Path

import numpy as np
import torch
from torch import Tensor

from p2pnode.arrays import scratch
from p2pnode.training.devices import CPU
from p2pnode.training.host_copies import each_on_host, overwrite
from p2pnode.training.parameters.sharded import local
from p2pnode.training.parameters.tensors import is_dense
from p2pnode.training.parameters.transfers import CHUNK

FILE_BYTES_MIN = 2**26
"""A copy of weights with at least this many bytes is kept in an unnamed temporary file, and not in the process's
memory.
"""

_ALIGNMENT = 64


class Snapshot:
    """Pairs some tensors of a model with values on the CPU that can be written into them.

    The values may have other dtypes than their tensors. The constructor copies nothing, and `taken` makes a snapshot
    with its own copy.
    """

    def __init__(self, tensors: Sequence[Tensor], values: Sequence[Tensor]) -> None:
        self.tensors, self.values = tensors, values
        self._stored = np.empty(0, np.uint8)

    @classmethod
    def taken(cls, tensors: Sequence[Tensor], folder: Path | None, source: Snapshot | None = None) -> Snapshot:
        """Returns a snapshot with a copy of the tensors' present values, or of their values in `source` if that is
        given.

        A large copy is kept in a temporary file in `folder`, if that disk can spare the room.
        """
        held = [local(each) for each in tensors]
        sizes = [-(-each.nbytes // _ALIGNMENT) * _ALIGNMENT if is_dense(each) else 0 for each in held]
        stored = scratch.empty(sum(sizes), folder if sum(sizes) >= FILE_BYTES_MIN else None)
        with torch.inference_mode(False):
            values = [
                torch.from_numpy(stored[end - size :][: each.nbytes]).view(each.dtype).view(each.shape)
                if size
                else each.to(CPU, copy=True)
                for each, size, end in zip(held, sizes, accumulate(sizes), strict=True)
            ]
        snapshot = cls(tensors, values)
        snapshot._stored = stored
        dense = [index for index, size in enumerate(sizes) if size]
        for index, rows, live in snapshot.present(dense) if source is None else snapshot._pieces(dense):
            snapshot.rows(index, rows).copy_(live if source is None else source.rows(index, rows))
        return snapshot

    def restore(self, tensors: Sequence[Tensor] | None = None) -> None:
        """Writes the saved values into the snapshot's tensors in place, without autograd noticing.

        If `tensors` are given, they have replaced the original ones, and receive the values instead.
        """
        self.tensors = self.tensors if tensors is None else tensors
        assert len(self.tensors) == len(self.values)
        overwrite((live, self.rows(index, rows)) for index, rows, live in self._pieces(range(len(self.tensors))))
        # Inside torch.autocast, the next pass would otherwise use cached casts of the old weights.
        torch.clear_autocast_cache()

    def matches(self, *indices: int) -> bool:
        """Returns True if the tensors at these indices now equal their saved values, after these are rounded to their
        dtypes.
        """
        return all(now.equal(self.rows(index, rows).to(now.dtype)) for index, rows, now in self.present(indices))

    def present(self, indices: Iterable[int]) -> Iterator[tuple[int, slice | None, Tensor]]:
        """Yields the present values of the tensors at these indices on the CPU, in chunks of rows that are read-only.

        Each item has the tensor's index, the argument of `rows` for the same chunk, and the values.
        """
        pieces = list(self._pieces(indices))
        if all(live.is_cpu for _, _, live in pieces):
            return iter(pieces)
        values = each_on_host((live for _, _, live in pieces), copied=False)
        return ((index, rows, now) for (index, rows, _), now in zip(pieces, values, strict=True))

    def _pieces(self, indices: Iterable[int]) -> Iterator[tuple[int, slice | None, Tensor]]:
        """Yields views of the tensors at these indices in chunks of rows, which bounds the memory of a pass over them.

        Each item has the tensor's index, the slice of rows, and those rows. The slice is None if one chunk has all
        rows. A tensor that the script has resized yields nothing, and the end of the round refuses it.
        """
        for index in indices:
            live, kept = local(self.tensors[index]).data, self.values[index]
            if live.shape != kept.shape:
                continue
            if kept.numel() <= CHUNK or not is_dense(kept):
                yield index, None, live
                continue
            step = max(1, CHUNK * len(kept) // kept.numel())
            for rows in (slice(start, start + step) for start in range(0, len(kept), step)):
                yield index, rows, live[rows]

    def rows(self, index: int, rows: slice | None) -> Tensor:
        """Returns these rows of the saved values of the tensor at this index, or all its values if `rows` is None.

        Every access to values in a file must go through this method, which lets the touched pages leave the memory
        again.
        """
        kept = self.values[index] if rows is None else self.values[index][rows]
        if len(self._stored) >= FILE_BYTES_MIN and is_dense(kept) and kept.numel():
            scratch.touched(self._stored[kept.data_ptr() - self._stored.ctypes.data :][: kept.nbytes])
        return kept
