"""Rules that act on each coordinate alone: mean, median, trimmed mean, and means around these.

Each takes n ≥ 1 vectors of length d, floating and finite, and returns (d,) of their dtype, on their device. `weights`,
(m, n), replaces the vectors by m weighted sums of them.

Compiled kernels do most of the work; `dispatch` chooses them. This module is the torch fallback and the reference. CPU
kernels return the same bits, except that they order −0 before +0.

Means are float64 sums, divided. Up to 2²⁹ equal float32 values add up exactly, and rounding is monotone. So a mean
never leaves the range of its inputs, equal values give that value, and nothing overflows. Sorted values are added by
rank, so the order of the vectors does not matter. Means of float64 vectors are running means, m ← m + (x − m)/k, with
the same properties, but they overflow if two values differ by more than the largest number.
"""

from collections.abc import Iterator, Sequence
from functools import reduce

import torch
from torch import Tensor

from p2pnode.aggregation.kernels.dispatch import kernels, serves_cpu
from p2pnode.aggregation.kernels.interface import Weights
from p2pnode.aggregation.kernels.sorting_network import comparators
from p2pnode.aggregation.rows import Rows, each, stack_rows

SORTED_MAX, SORTED_PER_ROW = 256, 8
"""Largest d, and largest d/n, for torch.sort. There n·log²n operations on rows take up to thirty times as long."""

BLOCK_PER_THREAD = 65_536
"""Coordinates per CPU thread and block: enough to outweigh the calls of torch, few enough for the cache."""

BLOCK_ON_ACCELERATOR = 4_194_304
"""Coordinates per block elsewhere. Bounds the scratch memory, and keeps kernels far longer than their launch."""


def mean(vectors: Rows) -> Tensor:
    """The mean. Each coordinate lies within the range of the inputs; their order affects only the rounding."""
    if serves_cpu(vectors):
        from p2pnode.aggregation.kernels import cpu  # loads a compiler

        return cpu.mean(vectors)
    rows = each(vectors)
    out = torch.empty_like(rows[0], memory_format=torch.contiguous_format)
    for block in blocks(out):
        out[block] = _average([row[block] for row in rows])
    return out


def median(vectors: Rows, weights: Weights | None = None) -> Tensor:
    """Per coordinate the median: within the honest range if n ≥ 2f+1. Source: GuanYu, arXiv 1905.03853."""
    n = _count(vectors, weights)
    return _mean_of_ranks(vectors, (n - 1) // 2, n // 2 + 1, weights)


def trimmed_mean(vectors: Rows, f: int, weights: Weights | None = None) -> Tensor:
    """Per coordinate the mean without the f lowest and f highest values: within the honest range if n ≥ 2f+1.

    Source: averaging agreement, arXiv 2008.00742.
    """
    return _mean_of_ranks(vectors, f, _count(vectors, weights) - f, weights)


def mean_around_median(vectors: Rows, keep: int, weights: Weights | None = None) -> Tensor:
    """Per coordinate the mean of the `keep` ≥ 1 values nearest to the median; ties go to the lower value.

    Source: MeaMed, arXiv 1802.10116, with keep = n − f; second phase of Bulyan, arXiv 1802.07927.
    """
    n = _count(vectors, weights)
    return _mean_around_ranks(vectors, (n - 1) // 2, n // 2 + 1, keep, weights)


def mean_around_trimmed_mean(vectors: Rows, f: int, weights: Weights | None = None) -> Tensor:
    """Per coordinate the mean of the n − f values nearest to the trimmed mean; ties go to the lower value.

    Source: Phocas, arXiv 1805.09682.
    """
    n = _count(vectors, weights)
    return _mean_around_ranks(vectors, f, n - f, n - f, weights)


def combine_rows(vectors: Rows, weights: Weights) -> Tensor:
    """(m, d): Σⱼ weights[i, j]·vⱼ as row i, summed in float64. Exact for equal vectors if the weights sum to 1."""
    if serves_cpu(vectors):
        from p2pnode.aggregation.kernels import cpu  # loads a compiler

        return cpu.combine_rows(vectors, weights)
    first = vectors[0]
    shares, out = torch.from_numpy(weights).to(first.device), first.new_empty(len(weights), len(first))
    for block in blocks(first):
        out[:, block] = (shares @ stack_rows(vectors, block).double()).to(out.dtype)
    return out


def blocks(like: Tensor, parts: int = 1) -> Iterator[slice]:
    """Consecutive slices of the last dimension, of a length that suits the device, divided by `parts`."""
    on_cpu = like.device.type == "cpu"
    length = (BLOCK_PER_THREAD * torch.get_num_threads() if on_cpu else BLOCK_ON_ACCELERATOR) // parts
    return (slice(start, start + length) for start in range(0, like.shape[-1], length))


def _count(vectors: Rows, weights: Weights | None) -> int:
    return len(vectors if weights is None else weights)


def _points(vectors: Rows, weights: Weights | None) -> tuple[Rows, dict[str, Weights]]:
    """The weighted sums; or the rows and `weights` unchanged, for CPU kernels, which sum on the fly."""
    if serves_cpu(vectors):
        return vectors, {} if weights is None else {"weights": weights}
    return stack_rows(vectors) if weights is None else combine_rows(vectors, weights), {}


def _mean_of_ranks(vectors: Rows, first: int, stop: int, weights: Weights | None = None) -> Tensor:
    """Per coordinate the mean of the sorted values first, …, stop − 1.

    Sorts whole rows: torch.sort is slower, except for short ones.
    """
    vectors, options = _points(vectors, weights)
    if compiled := kernels(vectors):
        return compiled.mean_of_ranks(vectors, first, stop, **options)
    if vectors[0].numel() <= max(SORTED_MAX, SORTED_PER_ROW * len(vectors)) and vectors[0].dtype != torch.float64:
        return stack_rows(vectors).sort(dim=0).values[first:stop].double().mean(dim=0).to(vectors[0].dtype)
    out = torch.empty_like(vectors[0], memory_format=torch.contiguous_format)
    for block in blocks(out):
        wires = list(stack_rows(vectors, block))
        for low, high, _, _ in comparators(len(wires), first, stop, ordered=True):
            a, b = wires[low], wires[high]
            wires[low], wires[high] = torch.minimum(a, b), torch.maximum(a, b)
        out[block] = _average(wires[first:stop])
    return out


def _mean_around_ranks(vectors: Rows, first: int, stop: int, keep: int, weights: Weights | None = None) -> Tensor:
    """Per coordinate the mean of the `keep` values nearest to the mean of the sorted values first, …, stop − 1."""
    vectors, options = _points(vectors, weights)
    if compiled := kernels(vectors):
        return compiled.mean_around_ranks(vectors, first, stop, keep, **options)
    out = torch.empty_like(vectors[0], memory_format=torch.contiguous_format)
    for block in blocks(out):
        ordered = stack_rows(vectors, block).double().sort(dim=0).values
        centre = reduce(torch.add, ordered[first:stop]) / (stop - first)
        out[block] = reduce(torch.add, _nearest(ordered, centre, keep)) / keep
    return out


def _nearest(ordered: Tensor, centre: Tensor, keep: int) -> list[Tensor]:
    """Per coordinate the `keep` sorted values nearest to the centre: a window that moves up while that is nearer."""
    values, moves = list(ordered), torch.ones_like(centre, dtype=torch.bool)
    for low in range(len(values) - keep):
        high = low + keep
        moves &= centre - values[low] > values[high] - centre
        # Where the window stays, its lowest value replaces the one above it. So the last `keep` values are the result.
        values[high] = torch.where(moves, values[high], values[low])
    return values[-keep:]


def _average(rows: Sequence[Tensor]) -> Tensor:
    """The mean in float64."""
    if rows[0].dtype != torch.float64:
        return reduce(torch.add, [row.double() for row in rows]) / len(rows)
    # With a weight ≤ 1/2, lerp adds less than the whole difference. So even when rounded, it stays between its ends.
    mean = rows[0].clone()
    for count, row in enumerate(rows[1:], start=2):
        mean.lerp_(row, 1 / count)
    return mean
