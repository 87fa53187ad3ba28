"""Chooses the code that aggregates given vectors: compiled kernels for the CPU or for CUDA, or else plain torch."""

from collections.abc import Sequence
from typing import Protocol, cast

import torch
from torch import Tensor

from p2pnode.aggregation.kernels import gpu
from p2pnode.aggregation.kernels.interface import Weights
from p2pnode.aggregation.rows import Rows, each

ROWS_MAX = 128
"""A CPU kernel takes at most this many rows. Its code grows as n·log²n, and needs a second or two to compile at 128."""

GPU_ROWS_MAX = 64
"""A GPU kernel takes at most this many rows. Triton compiles it in some seconds, but would need minutes for 128."""

NUMBERS_MIN = 1 << 16
"""A CPU kernel needs this many numbers in all rows together. For fewer, compiling costs as much as a hundred calls."""


class Kernels(Protocol):
    """The functions that `cpu` and `gpu` share. Only `cpu` accepts `weights`, and rows that are separate tensors."""

    def mean_of_ranks(self, vectors: Rows, first: int, stop: int, **weights: Weights) -> Tensor: ...
    def mean_around_ranks(self, vectors: Rows, first: int, stop: int, keep: int, **weights: Weights) -> Tensor: ...


def kernels(vectors: Rows) -> Kernels | None:
    """Returns the module whose compiled kernels take these vectors, or None if the caller must use torch."""
    if serves_cpu(vectors):
        from p2pnode.aggregation.kernels import cpu  # loads LLVM, which small vectors do not need

        return cast(Kernels, cpu)
    fits_gpu = isinstance(vectors, Tensor) and vectors.device.type == "cuda" and len(vectors) <= GPU_ROWS_MAX
    if fits_gpu and _fit(each(vectors)) and gpu.runs_on(vectors[0].device):
        return cast(Kernels, gpu)
    return None


def serves_cpu(vectors: Rows) -> bool:
    """Returns whether the CPU's kernels take these vectors, which must be contiguous and worth compiling for."""
    return len(vectors) * vectors[0].numel() >= NUMBERS_MIN and fits_cpu(vectors)


def fits_cpu(vectors: Rows) -> bool:
    """Returns whether the CPU's kernels can read these vectors, however short they are."""
    rows = each(vectors)
    return _fit(rows) and all(row.is_cpu and row.is_contiguous() for row in rows)


def _fit(rows: Sequence[Tensor]) -> bool:
    """Returns whether kernels can be compiled for this number of rows and for their dtype."""
    return len(rows) <= ROWS_MAX and rows[0].dtype in (torch.float32, torch.bfloat16)
