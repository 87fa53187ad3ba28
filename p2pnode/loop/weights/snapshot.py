"""Values that a loop's weights had, or are to take. Each rank has those of its own part of the model."""

from collections.abc import Iterator, Sequence
from itertools import accumulate
from pathlib import Path

import numpy as np
import torch
from torch import Tensor

from p2pnode.arrays import scratch
from p2pnode.training.parameters.sharded import local
from p2pnode.training.parameters.tensors import is_dense
from p2pnode.training.parameters.transfers import CHUNK

FILE_BYTES_MIN = 2**26
"""From this size on, a copy waits in a file without a name instead of the process's memory."""

_ALIGNMENT = 64


class Snapshot:
    """Values on the CPU for these tensors, in any dtypes. It only refers to them."""

    def __init__(self, tensors: Sequence[Tensor], values: Sequence[Tensor]) -> None:
        self.tensors, self.values = tensors, values
        self._stored = np.empty(0, np.uint8)

    @classmethod
    def taken(cls, tensors: Sequence[Tensor], folder: Path | None, source: "Snapshot | None" = None) -> "Snapshot":
        """A copy of the tensors, or of their values in `source`. A large one is a file, if its disk can spare that."""
        held = [local(each) for each in tensors]
        sizes = [-(-each.nbytes // _ALIGNMENT) * _ALIGNMENT if is_dense(each) else 0 for each in held]
        stored = scratch.empty(sum(sizes), folder if sum(sizes) >= FILE_BYTES_MIN else None)
        with torch.inference_mode(False):
            values = [
                torch.from_numpy(stored[end - size :][: each.nbytes]).view(each.dtype).view(each.shape)
                if size
                else each.to("cpu", copy=True)
                for each, size, end in zip(held, sizes, accumulate(sizes), strict=True)
            ]
        snapshot = cls(tensors, values)
        snapshot._stored = stored
        for index in (index for index, size in enumerate(sizes) if size):
            for rows, live, kept in snapshot.pieces(index):
                kept.copy_(live if source is None else source.rows(index, rows))
        return snapshot

    def restore(self, tensors: Sequence[Tensor] | None = None) -> None:
        """Write them, unseen by autograd; or write other tensors that have replaced them."""
        self.tensors = self.tensors if tensors is None else tensors
        for index, _ in enumerate(zip(self.tensors, self.values, strict=True)):
            for _, live, kept in self.pieces(index):
                live.copy_(kept)
        torch.clear_autocast_cache()  # inside torch.autocast, the next pass would use the old weights

    def matches(self, index: int) -> bool:
        """Whether this tensor has its values, rounded to its dtype."""
        return all(torch.equal(live.cpu(), kept.to(live.dtype)) for _, live, kept in self.pieces(index))

    def pieces(self, index: int) -> Iterator[tuple[slice | None, Tensor, Tensor]]:
        """Some rows at a time, or None for all: those of a tensor, and their values.

        A tensor that was resized has none; the end of the round refuses it.
        """
        live, kept = local(self.tensors[index]).data, self.values[index]
        if live.shape != kept.shape:
            return
        if kept.numel() <= CHUNK or not is_dense(kept):
            yield None, live, self.rows(index, None)
            return
        step = max(1, CHUNK * len(kept) // kept.numel())
        for rows in (slice(start, start + step) for start in range(0, len(kept), step)):
            yield rows, live[rows], self.rows(index, rows)

    def rows(self, index: int, rows: slice | None) -> Tensor:
        """Of the values. Each use of a file's rows goes through here, so that they leave the memory again."""
        kept = self.values[index] if rows is None else self.values[index][rows]
        if len(self._stored) >= FILE_BYTES_MIN and is_dense(kept) and kept.numel():
            scratch.touched(self._stored[kept.data_ptr() - self._stored.ctypes.data :][: kept.nbytes])
        return kept
