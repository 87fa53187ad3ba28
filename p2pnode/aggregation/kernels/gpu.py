"""Rules of `coordinate` for vectors on a GPU, each in one pass over memory, which reading n·d numbers limits.

Each takes (n, d) vectors, 1 ≤ n ≤ `dispatch.GPU_ROWS_MAX`, float32 or bfloat16, finite, with any strides. It returns
(d,) of the same dtype and device: finite, and within the range of the averaged values.

Triton compiles the kernels, in `triton`, at first use for each n, f and dtype, and caches them on disk. That takes
about a second up to n = 26, and ten at n = 64. A larger n would take minutes.
"""

import warnings
from functools import cache

import torch
from torch import Tensor

from p2pnode.aggregation.kernels.sorting_network import comparators

WARPS = 4
"""Warps of 32 threads per block. They share nothing, so this only sets the unit of scheduling."""

REGISTERS_FOR_VALUES = 32
"""Registers for the values of all coordinates of a thread. So few allow 1024 threads at a time per processor, and
enough reads in flight to keep the memory busy."""


def available() -> bool:
    """Whether Triton is installed. Every CUDA build of torch includes it."""
    try:
        import triton  # noqa: F401  The trusted core may not use importlib to look for it.
    except ModuleNotFoundError as error:
        return error.name != "triton"
    return True


@cache
def runs_on(device: torch.device) -> bool:
    """Whether Triton can run a kernel on this device. Warns once if it is installed, and cannot.

    It also needs a C compiler, Python's headers, a cache that it may write, and a GPU that it supports. Only a trial
    covers all of them.
    """
    try:
        if not available():
            return False
        mean_of_ranks(torch.zeros(1, 1, dtype=torch.float32, device=device), 0, 1)
    except Exception as error:  # each cause has another type
        warnings.warn(
            f"Triton cannot run on {device}, so rules use torch's slower operations ({error}). "
            "Remedy: install a C compiler and Python's headers, and let Triton write to TRITON_CACHE_DIR",
            RuntimeWarning,
            stacklevel=2,
        )
        return False
    return True


def mean_of_ranks(vectors: Tensor, first: int, stop: int) -> Tensor:
    """Per coordinate the mean of the sorted values first, …, stop − 1."""
    return _launch("mean_of_ranks", vectors, plan=comparators(len(vectors), first, stop), first=first, stop=stop)


def mean_around_ranks(vectors: Tensor, first: int, stop: int, keep: int) -> Tensor:
    """Per coordinate the mean of the `keep` values nearest to the mean of the sorted values first, …, stop − 1.

    Ties go to the lower value. The order of the rows does not matter, to the bit.
    """
    n = len(vectors)
    return _launch("mean_around", vectors, plan=comparators(n, 0, n, ordered=True), first=first, stop=stop, keep=keep)


def _launch(kernel: str, vectors: Tensor, **settings: object) -> Tensor:
    from p2pnode.aggregation.kernels import triton  # needs Triton

    n, d = vectors.shape
    out = vectors.new_empty(d)
    block = WARPS * 32 * _coordinates_per_thread(vectors)
    # Triton launches on the current device, which may not be that of the vectors.
    with torch.cuda.device_of(vectors):  # type: ignore[no-untyped-call]
        getattr(triton, kernel)[-(-d // block),](
            vectors, out, d, *vectors.stride(), n=n, **settings, block=block, num_warps=WARPS, enable_fp_fusion=False
        )
    return out


def _coordinates_per_thread(vectors: Tensor) -> int:
    """A power of two: as many coordinates as a 16-byte load brings, if there are registers for them.

    One if loads cannot be that wide, so that neighbouring threads still read neighbouring numbers.
    """
    n, d = vectors.shape
    # Triton only tests divisibility by 16. d matters for the mask of the last block.
    if vectors.stride(1) != 1 or any(number % 16 for number in (vectors.data_ptr(), vectors.stride(0), d)):
        return 1
    most = min(16 // vectors.element_size(), REGISTERS_FOR_VALUES // n)
    return 1 << max(0, most.bit_length() - 1)
