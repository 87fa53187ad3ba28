"""Chooses the kernels for given vectors: compiled for the CPU, compiled for CUDA, or none, which means torch."""

from collections.abc import Sequence
from typing import Protocol, cast

import torch
from torch import Tensor

from p2pnode.aggregation.kernels import gpu
from p2pnode.aggregation.kernels.interface import NonFiniteInput as NonFiniteInput
from p2pnode.aggregation.kernels.interface import Weights
from p2pnode.aggregation.rows import Rows, each

ROWS_MAX = 128
"""Most rows for compiled CPU kernels. Their code grows as n·log²n; at 128 rows, compiling takes a second or two."""

GPU_ROWS_MAX = 64
"""Most rows for Triton, which compiles them in some seconds, but needs minutes for 128."""

NUMBERS_MIN = 1 << 16
"""Fewest numbers for compiled CPU kernels. Compiling takes as long as a hundred calls with fewer."""


class Kernels(Protocol):
    """The functions that `cpu` and `gpu` share. Only `cpu` accepts `weights`, and rows that are separate tensors."""

    def mean_of_ranks(self, vectors: Rows, first: int, stop: int, **weights: Weights) -> Tensor: ...
    def mean_around_ranks(self, vectors: Rows, first: int, stop: int, keep: int, **weights: Weights) -> Tensor: ...


def kernels(vectors: Rows) -> Kernels | None:
    """The compiled kernels for these vectors, or None."""
    if serves_cpu(vectors):
        from p2pnode.aggregation.kernels import cpu  # loads LLVM, which small vectors do not need

        return cast(Kernels, cpu)
    fits_gpu = isinstance(vectors, Tensor) and vectors.device.type == "cuda" and len(vectors) <= GPU_ROWS_MAX
    if fits_gpu and _fit(each(vectors)) and gpu.runs_on(vectors[0].device):
        return cast(Kernels, gpu)
    return None


def serves_cpu(vectors: Rows) -> bool:
    """Whether `cpu` and `cpu_distance` take these vectors: contiguous rows, and enough numbers to compile for."""
    if len(vectors) * vectors[0].numel() < NUMBERS_MIN:
        return False
    rows = each(vectors)
    return _fit(rows) and all(row.is_cpu and row.is_contiguous() for row in rows)


def _fit(rows: Sequence[Tensor]) -> bool:
    return len(rows) <= ROWS_MAX and rows[0].dtype in (torch.float32, torch.bfloat16)
