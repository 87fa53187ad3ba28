"""Rules of `coordinate` on the CPU: the code of `llvm`, compiled once for each n, run by threads.

All functions take vectors that pass `dispatch.serves_cpu`, and return (d,) of the same dtype. Those that sort raise
`NonFiniteInput` if a vector that contributes has NaN or infinity.

Threads take shares of the coordinates one by one. A coordinate's result does not depend on its share, so any number of
threads gives the same bits. Concurrent callers do not interfere. A fork is as safe as for torch itself.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence

import numpy as np
import torch
from torch import Tensor

from p2pnode.aggregation.kernels import llvm, openmp, threads
from p2pnode.aggregation.kernels.interface import NonFiniteInput, Weights
from p2pnode.aggregation.rows import Rows, each

FORMATS = {torch.float32: llvm.FLOAT32, torch.bfloat16: llvm.BFLOAT16}

SHARES_PER_THREAD = 4
"""More than one share per thread, so that a core that is busy elsewhere delays the result less."""

ALONE = 1 << 22
"""Up to this many numbers, a new thread saves nothing: it takes 0.4 ms to start and end. Measured at n = 10, 26."""

POOLED_MIN = 1 << 16
"""Coordinates from which the running threads of torch help, as they do with its own operations."""


def mean_of_ranks(vectors: Rows, first: int, stop: int, weights: Weights | None = None) -> Tensor:
    """Per coordinate the mean of the sorted values first, …, stop − 1; the same bits for any order of the rows."""
    return _of_points(vectors, weights, llvm.mean_of_ranks(first, stop))


def mean_around_ranks(vectors: Rows, first: int, stop: int, keep: int, weights: Weights | None = None) -> Tensor:
    """Per coordinate the mean of the `keep` values nearest to the mean of the sorted values first, …, stop − 1."""
    return _of_points(vectors, weights, llvm.mean_around_ranks(first, stop, keep))


def mean(vectors: Rows) -> Tensor:
    """The mean. Does not check for NaN and infinity, which show in the result."""
    out = empty(1, vectors[0])
    _run(llvm.kernel(FORMATS[out.dtype], len(vectors), 1, llvm.mean_of_all), each(vectors), out)
    return out[0]


def combine_rows(vectors: Rows, weights: Weights) -> Tensor:
    """(m, d): Σⱼ wᵢⱼ·vⱼ as row i, summed in float64, of finite vectors."""
    out = empty(len(weights), vectors[0])
    n, m = len(vectors), len(weights)
    _run(llvm.kernel(FORMATS[out.dtype], n, m, llvm.unchanged, points=m), each(vectors), out, weights)
    return out


def empty(m: int, like: Tensor) -> Tensor:
    """(m, d) of the dtype of `like`, (d,), in large memory pages if possible.

    NumPy requests large pages, torch does not. First access to pages of 4 KiB can take longer than the rule itself.
    """
    raw = np.empty((m, len(like)), dtype=f"u{like.itemsize}")
    new: Tensor = torch.from_numpy(raw).view(like.dtype)
    return new


def spread(work: Callable[[int, int], None], rows: int, d: int, share: int) -> None:
    """Call work(start, stop) for consecutive shares of d coordinates, in as many threads as torch may use.

    `rows`, the number of rows read, decides whether more than one thread is worth starting.
    """
    shares = [(start, min(start + share, d)) for start in range(0, d, share)]

    def take(left: Iterator[tuple[int, int]]) -> None:
        for start, stop in left:
            work(start, stop)

    pays = (d >= POOLED_MIN and openmp.available()) or rows * d > ALONE
    threads.share_among(torch.get_num_threads() if pays else 1, take, shares)


def _of_points(vectors: Rows, weights: Weights | None, mean: llvm.Mean) -> Tensor:
    """The mean of the rows, or of their weighted sums."""
    rows, out = each(vectors), empty(1, vectors[0])
    if weights is not None and (chosen := _rows_chosen(weights)) is not None:
        rows, weights = [rows[row] for row in chosen], None
    points = None if weights is None else len(weights)
    form = llvm.widest(FORMATS[out.dtype]) if weights is None else FORMATS[out.dtype]
    kernel = llvm.kernel(form, len(rows), 1, mean, points=points, finds_non_finite=True)
    _run(kernel, rows, out, weights)
    return out[0]


def _rows_chosen(weights: Weights) -> list[int] | None:
    """The row that each weighted sum equals, if each is a single row."""
    if not (np.isin(weights, (0, 1)).all() and (weights.sum(axis=1) == 1).all()):
        return None
    rows: list[int] = weights.argmax(axis=1).tolist()
    return rows


def _run(kernel: llvm.Kernel, rows: Sequence[Tensor], outs: Tensor, weights: Weights | None = None) -> None:
    """Compute all coordinates, of which there are enough to fill a register. The last register takes some again."""
    found: list[bool] = []
    d, lanes = len(rows[0]), llvm.widest(FORMATS[rows[0].dtype]).lanes
    whole = d - d % lanes
    call = kernel.bind(addresses(rows), addresses(outs), [] if weights is None else weights.ravel().tolist())
    shares = SHARES_PER_THREAD * torch.get_num_threads()
    spread(lambda *bounds: found.append(call(*bounds)), len(rows), whole, -(-whole // (shares * lanes)) * lanes)
    if whole < d:
        found.append(call(d - lanes, d))
    if any(found):
        raise NonFiniteInput


def addresses(rows: Iterable[Tensor]) -> list[int]:
    """The memory addresses of the rows."""
    return [row.data_ptr() for row in rows]
