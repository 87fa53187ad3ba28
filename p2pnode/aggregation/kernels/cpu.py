"""Runs the coordinate-wise rules on the CPU, in several threads, by the kernels that `llvm` compiles.

The rules take vectors that pass `dispatch.serves_cpu`, and return a result of the same dtype. Those that sort raise
`NonFiniteInput` if a vector that contributes has NaN or infinity.

The coordinates are divided into shares, which the threads take one by one. A coordinate's result does not depend on its
share, so any number of threads gives the same bits. Concurrent callers do not interfere with each other, and a fork is
as safe as it is for torch itself.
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
"""Each thread gets several shares, so that a core that is busy elsewhere delays the result less."""

ALONE = 1 << 22
"""Up to this many numbers, a new thread saves less than the 0.4 ms that it costs, as measured with 10 and 26 rows."""

POOLED_MIN = 1 << 16
"""From this many coordinates on, torch's running threads share the work, as they do in torch's own operations."""


def mean_of_ranks(vectors: Rows, first: int, stop: int, weights: Weights | None = None) -> Tensor:
    """Returns, for each coordinate, the mean of the values at the positions first, …, stop − 1 in ascending order.

    The order of the rows does not change a bit of the result.
    """
    return _of_points(vectors, weights, llvm.mean_of_ranks(first, stop))


def mean_around_ranks(vectors: Rows, first: int, stop: int, keep: int, weights: Weights | None = None) -> Tensor:
    """Returns, for each coordinate, the mean of the `keep` values that are nearest to `mean_of_ranks`."""
    return _of_points(vectors, weights, llvm.mean_around_ranks(first, stop, keep))


def mean(vectors: Rows) -> Tensor:
    """Returns the plain mean of the vectors. It does not look for NaN and infinity, which show in the result."""
    out = empty(1, vectors[0])
    _run(llvm.kernel(FORMATS[out.dtype], len(vectors), 1, llvm.mean_of_all), each(vectors), out)
    return out[0]


def combine_rows(vectors: Rows, weights: Weights) -> Tensor:
    """Returns m weighted sums of finite vectors as an (m, d) tensor. Row i is Σⱼ wᵢⱼ·vⱼ, summed in float64."""
    out = empty(len(weights), vectors[0])
    n, m = len(vectors), len(weights)
    _run(llvm.kernel(FORMATS[out.dtype], n, m, llvm.unchanged, points=m), each(vectors), out, weights)
    return out


def empty(m: int, like: Tensor) -> Tensor:
    """Returns m uninitialised rows with the length and dtype of the vector `like`, in large memory pages if possible.

    NumPy requests large pages, and torch does not. The first access to small pages can take longer than the rule.
    """
    raw = np.empty((m, len(like)), dtype=f"u{like.itemsize}")
    new: Tensor = torch.from_numpy(raw).view(like.dtype)
    return new


def spread(work: Callable[[int, int], None], rows: int, d: int, share: int) -> None:
    """Calls work(start, stop) for each `share` consecutive coordinates of d, in as many threads as torch may use.

    `rows` is the number of rows that the work reads. It decides whether a second thread is worth starting.
    """
    shares = [(start, min(start + share, d)) for start in range(0, d, share)]

    def take(left: Iterator[tuple[int, int]]) -> None:
        for start, stop in left:
            work(start, stop)

    pays = (d >= POOLED_MIN and openmp.available()) or rows * d > ALONE
    threads.share_among(torch.get_num_threads() if pays else 1, take, shares)


def _of_points(vectors: Rows, weights: Weights | None, mean: llvm.Mean) -> Tensor:
    """Applies the rule `mean` to the rows, or to their weighted sums if `weights` is given, and returns the result."""
    rows, out = each(vectors), empty(1, vectors[0])
    if weights is not None and (chosen := _rows_chosen(weights)) is not None:
        rows, weights = [rows[row] for row in chosen], None
    points = None if weights is None else len(weights)
    form = llvm.widest(FORMATS[out.dtype]) if weights is None else FORMATS[out.dtype]
    kernel = llvm.kernel(form, len(rows), 1, mean, points=points, finds_non_finite=True)
    _run(kernel, rows, out, weights)
    return out[0]


def _rows_chosen(weights: Weights) -> list[int] | None:
    """Returns the row that each weighted sum selects, or None unless every sum is just one of the rows."""
    if not (np.isin(weights, (0, 1)).all() and (weights.sum(axis=1) == 1).all()):
        return None
    rows: list[int] = weights.argmax(axis=1).tolist()
    return rows


def _run(kernel: llvm.Kernel, rows: Sequence[Tensor], outs: Tensor, weights: Weights | None = None) -> None:
    """Runs a kernel on all coordinates of the rows, which must fill at least one vector register.

    If some coordinates are left over at the end, the last register overlaps the one before it.
    """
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
    """Returns the memory address of each row's first value."""
    return [row.data_ptr() for row in rows]
