"""These rules aggregate each coordinate on its own: the mean, the median, the trimmed mean, and means around these.

Each rule takes n ≥ 1 finite floating-point vectors of length d. It returns one vector of shape (d,), with their dtype
and on their device. The optional `weights`, of shape (m, n), replace the vectors by m weighted sums of them.

Compiled kernels do most of the work, and `dispatch` chooses them. This module is the fallback in torch, and the
reference. The CPU kernels return the same bits, except that they order −0 before +0.

A mean is a float64 sum, divided by the count. Up to 2²⁹ equal float32 values add up exactly, and rounding is monotone.
So a mean never leaves the range of its inputs, equal values give that value, and nothing overflows. Sorted values are
added by rank, so the order of the vectors does not matter. Means of float64 vectors are running means, m ← m + (x −
m)/k. These have the same properties, but overflow if two values differ by more than the largest float.
"""

from collections.abc import Iterator, Sequence
from functools import reduce

import torch
from torch import Tensor

from p2pnode.aggregation.kernels.dispatch import kernels, serves_cpu
from p2pnode.aggregation.kernels.interface import Weights
from p2pnode.aggregation.kernels.sorting_network import comparators
from p2pnode.aggregation.rows import Array, Rows, each, library, stack_rows

SORTED_MAX, SORTED_PER_ROW = 256, 8
"""The fallback uses torch.sort for n vectors of length d if d ≤ `SORTED_MAX`, or if d/n ≤ `SORTED_PER_ROW`, unless they
are float64. For such short vectors, the n·log²n operations of a sorting network take up to thirty times as long.
"""

BLOCK_PER_THREAD = 65_536
"""On the CPU, vectors are processed in blocks of this many coordinates for each thread. That is enough to outweigh the
cost of calling torch, and little enough to fit into the cache.
"""

BLOCK_ON_ACCELERATOR = 4_194_304
"""On a GPU or another accelerator, vectors are processed in blocks of this many coordinates. That bounds the scratch
memory, and lets a kernel run far longer than its launch takes.
"""


def mean(vectors: Rows) -> Tensor:
    """Return the plain mean of the vectors.

    Each coordinate of the result lies within the range of the inputs. Their order affects only the rounding.
    """
    if serves_cpu(vectors):
        from p2pnode.aggregation.kernels import cpu  # The import is late because it loads a compiler.

        return cpu.mean(vectors)
    rows = each(vectors)
    out = torch.empty_like(rows[0], memory_format=torch.contiguous_format)
    for block in blocks(out):
        out[block] = _rounded(_average([row[block] for row in rows]), out)
    return out


def median(vectors: Rows, weights: Weights | None = None) -> Tensor:
    """Return the coordinate-wise median of the n vectors, or of their weighted sums if `weights` is given.

    If at most f vectors are Byzantine and n ≥ 2f+1, each coordinate lies within the range of the honest values.

    Source: GuanYu, arXiv 1905.03853.
    """
    n = _count(vectors, weights)
    return _mean_of_ranks(vectors, (n - 1) // 2, n // 2 + 1, weights)


def trimmed_mean(vectors: Rows, f: int, weights: Weights | None = None) -> Tensor:
    """Return, for each coordinate, the mean of the n vectors' values without the f lowest and the f highest ones.

    If at most f vectors are Byzantine and n ≥ 2f+1, each coordinate lies within the range of the honest values.

    Source: averaging agreement, arXiv 2008.00742.
    """
    return _mean_of_ranks(vectors, f, _count(vectors, weights) - f, weights)


def mean_around_median(vectors: Rows, keep: int, weights: Weights | None = None) -> Tensor:
    """Return, for each coordinate, the mean of the `keep` ≥ 1 values that are nearest to the vectors' median.

    Of two equally near values, the lower one is kept.

    Source: MeaMed, arXiv 1802.10116, with keep = n − f; the second phase of Bulyan, arXiv 1802.07927.
    """
    n = _count(vectors, weights)
    return _mean_around_ranks(vectors, (n - 1) // 2, n // 2 + 1, keep, weights)


def mean_around_trimmed_mean(vectors: Rows, f: int, weights: Weights | None = None) -> Tensor:
    """Return, for each coordinate, the mean of the n − f values that are nearest to the n vectors' trimmed mean.

    The trimmed mean leaves out the f lowest and the f highest values. Of two equally near values, the lower one is
    kept.

    Source: Phocas, arXiv 1805.09682.
    """
    n = _count(vectors, weights)
    return _mean_around_ranks(vectors, f, n - f, n - f, weights)


def combine_rows(vectors: Rows, weights: Weights) -> Tensor:
    """Return m weighted sums of the vectors as an (m, d) tensor, whose row i is Σⱼ weights[i, j]·vectors[j].

    The sums are computed in float64. They are exact for equal vectors if the weights of a row add up to 1.
    """
    if serves_cpu(vectors):
        from p2pnode.aggregation.kernels import cpu  # The import is late because it loads a compiler.

        return cpu.combine_rows(vectors, weights)
    first = vectors[0]
    shares, out = torch.from_numpy(weights).to(first.device), first.new_empty(len(weights), len(first))
    for block in blocks(first):
        out[:, block] = _rounded(shares @ stack_rows(vectors, block).double(), out)
    return out


def blocks(like: Tensor, parts: int = 1) -> Iterator[slice]:
    """Yield consecutive slices that cover the last dimension of `like`, so that it can be processed block by block.

    A slice has the length that suits the tensor's device, divided by `parts`.
    """
    on_cpu = like.device.type == "cpu"
    length = (BLOCK_PER_THREAD * torch.get_num_threads() if on_cpu else BLOCK_ON_ACCELERATOR) // parts
    return (slice(start, start + length) for start in range(0, like.shape[-1], length))


def ranks(rows: Array, first: int, stop: int) -> list[Array]:
    """Return the rows first, …, stop − 1 of the array as it would be after sorting along its first dimension."""
    wires, minimum, maximum = list(rows), library(rows).minimum, library(rows).maximum
    for low, high, _, _ in comparators(len(wires), first, stop, ordered=True):
        a, b = wires[low], wires[high]
        wires[low], wires[high] = minimum(a, b), maximum(a, b)
    return wires[first:stop]


def _count(vectors: Rows, weights: Weights | None) -> int:
    return len(vectors if weights is None else weights)


def _points(vectors: Rows, weights: Weights | None) -> tuple[Rows, dict[str, Weights]]:
    """Return the vectors that a kernel is to aggregate, and the keyword arguments to call it with.

    CPU kernels compute weighted sums on the fly, so they get the unchanged vectors, and any `weights` as an argument.
    Other kernels get one tensor with the weighted sums, or with the stacked vectors if there are no weights.
    """
    if serves_cpu(vectors):
        return vectors, {} if weights is None else {"weights": weights}
    return stack_rows(vectors) if weights is None else combine_rows(vectors, weights), {}


def _mean_of_ranks(vectors: Rows, first: int, stop: int, weights: Weights | None = None) -> Tensor:
    """Return, for each coordinate, the mean of the values at the positions first, …, stop − 1 in ascending order.

    The fallback applies a sorting network to whole vectors, because torch.sort is slower except for short ones.
    """
    vectors, options = _points(vectors, weights)
    if compiled := kernels(vectors):
        return compiled.mean_of_ranks(vectors, first, stop, **options)
    if vectors[0].numel() <= max(SORTED_MAX, SORTED_PER_ROW * len(vectors)) and vectors[0].dtype != torch.float64:
        return _rounded(stack_rows(vectors).sort(dim=0).values[first:stop].double().mean(dim=0), vectors[0])
    out = torch.empty_like(vectors[0], memory_format=torch.contiguous_format)
    for block in blocks(out):
        out[block] = _rounded(_average(ranks(stack_rows(vectors, block), first, stop)), out)
    return out


def _mean_around_ranks(vectors: Rows, first: int, stop: int, keep: int, weights: Weights | None = None) -> Tensor:
    """Return, for each coordinate, the mean of the `keep` values that are nearest to a centre.

    The centre is the mean of the values at the positions first, …, stop − 1 in ascending order.
    """
    vectors, options = _points(vectors, weights)
    if compiled := kernels(vectors):
        return compiled.mean_around_ranks(vectors, first, stop, keep, **options)
    out = torch.empty_like(vectors[0], memory_format=torch.contiguous_format)
    for block in blocks(out):
        ordered = stack_rows(vectors, block).double().sort(dim=0).values
        centre = reduce(torch.add, ordered[first:stop]) / (stop - first)
        out[block] = _rounded(reduce(torch.add, _nearest(ordered, centre, keep)) / keep, out)
    return out


def _nearest(ordered: Tensor, centre: Tensor, keep: int) -> list[Tensor]:
    """Return `keep` vectors that hold, for each coordinate, the values of `ordered` that are nearest to `centre`.

    Each column of `ordered` must be ascending. A window of `keep` values starts at the bottom, and moves up while the
    value that it gains is nearer than the one that it loses.
    """
    values, moves = list(ordered), torch.ones_like(centre, dtype=torch.bool)
    for low in range(len(values) - keep):
        high = low + keep
        moves &= centre - values[low] > values[high] - centre
        # Where the window stays, its lowest value replaces the one above it. So the last `keep` values are the result.
        values[high] = torch.where(moves, values[high], values[low])
    return values[-keep:]


def _rounded(wide: Tensor, like: Tensor) -> Tensor:
    """Round float64 to the dtype of `like` by way of float32, as the kernels do. Torch's releases differ in that."""
    return wide if like.dtype == torch.float64 else wide.float().to(like.dtype)


def _average(rows: Sequence[Tensor]) -> Tensor:
    """Return the element-wise mean of the tensors, computed and returned in float64."""
    if rows[0].dtype != torch.float64:
        return reduce(torch.add, [row.double() for row in rows]) / len(rows)
    # With a weight ≤ 1/2, lerp adds less than the whole difference. So even when rounded, it stays between its ends.
    mean = rows[0].clone()
    for count, row in enumerate(rows[1:], start=2):
        mean.lerp_(row, 1 / count)
    return mean
