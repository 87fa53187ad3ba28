"""Implements the trimmed mean in a rotated basis, which keeps much of a change that only one site makes.

Such a change is large in a few weights, where the plain trimmed mean drops it. `Basis` spreads it thinly over many
coordinates, in most of which it is not extreme.

Each vector is rotated as it was sent, with additions in a fixed order, so all members get the same coordinates of it.
Its difference from a member's own model would not do: a huge vector would then be rounded differently at each member,
as if its sender had equivocated.

Only the result's difference from an *origin* is rotated back, so a block on which the honest vectors agree comes out
exactly. The origin is the median of the first 2f+1 vectors. In exact arithmetic, it has no effect.

This module is the reference. It serves GPUs through torch, and short vectors through NumPy, whose calls cost a fraction
of torch's. `cpu_rotated` gives the same bits, so a process may change over to it at any time.
"""

from collections import Counter
from collections.abc import Iterator
from functools import reduce
from itertools import accumulate, pairwise
from operator import add

import numpy as np
import torch
from torch import Tensor

from p2pnode.aggregation.basis import BLOCK, PERIOD, SIGNS, Basis, Tile
from p2pnode.aggregation.guide import Guide
from p2pnode.aggregation.kernels.dispatch import fits_cpu
from p2pnode.aggregation.rows import Array, Rows, library, stack_rows
from p2pnode.aggregation.rules import coordinate
from p2pnode.errors import NonFinite, ShapeMismatch
from p2pnode.protocols.committee import honest_majority_quorum

COMPILED_AT_ONCE = 1 << 15
"""Vectors of this length get a compiled kernel in the first call."""

COMPILED_AFTER = 1 << 23
"""Shorter vectors get one after this many numbers, on which the reference has lost about the time of compiling.

Each count of vectors needs its own kernel, and a node of a large network meets many counts only a few times.
"""

CALL_NUMBERS = 1 << 14
"""Each call counts for this many further numbers, because the reference also has higher fixed costs."""

_aggregated = Counter[tuple[int, int, int, torch.dtype]]()
"""This counts the numbers that the process has aggregated, by the n, f, spare vectors and dtype of their kernel."""


def trimmed_mean(vectors: Rows, f: int, basis: Basis | None, guide: Guide | None = None) -> Tensor:
    """Returns the vector whose coordinates in `basis` are the trimmed means of the n vectors' coordinates.

    If at most f vectors are Byzantine and n ≥ 2f+1, each of these coordinates lies within the range of the honest
    ones. A single value of the result need not. Without a basis, each vector counts as one tensor.
    A `guide` needs f > 0, and float32 vectors on the CPU.

    Raises:
        ShapeMismatch: The basis is for vectors of another length.
        NonFinite, NonFiniteInput: A vector or the result has NaN or infinity. Unless the vectors pass
            `dispatch.fits_cpu`, the caller must look for these.
    """
    length = len(vectors[0])
    basis = basis or Basis((length,))
    if basis.length != length:
        raise ShapeMismatch(f"the basis is for vectors of {basis.length} values, but these have {length}")
    if f == 0:  # The mean is the same in every basis, and without the rotation it keeps exact zeros.
        return coordinate.trimmed_mean(vectors, f)
    places = torch.from_numpy(basis.unrotated).to(vectors[0].device)
    if isinstance(vectors, Tensor):
        unrotated = vectors.index_select(1, places)
    else:
        unrotated = torch.stack([row.index_select(0, places) for row in vectors])
    if not fits_cpu(vectors):
        out = _trimmed_blocks(stack_rows(vectors), f, basis, guide)
    elif (blocks := _checked_blocks(vectors, f, basis, guide)) is not None and _is_finite(unrotated):
        out = blocks
    else:
        raise NonFinite(f"the rows to be averaged differ by more than {unrotated.dtype} can hold")
    return out.index_copy_(0, places, trimmed_values(unrotated, f, guide)) if len(places) else out


def trimmed_values(values: Tensor, f: int, guide: Guide | None) -> Tensor:
    """Applies the rule to the (n, k) finite values that are their own coordinates."""
    if guide is None:
        return coordinate.trimmed_mean(values, f)
    wide = values.numpy().astype(np.float64)
    kept = np.sort(wide, axis=0)[f:-f]
    low, high = kept[: -guide.spare].mean(axis=0), kept[guide.spare :].mean(axis=0)
    mean = wide[0] + guide.weights @ (wide - wide[0])  # The weights' sum has a rounding error.
    return torch.from_numpy(mean.clip(low, high).astype(np.float32))


def _checked_blocks(vectors: Rows, f: int, basis: Basis, guide: Guide | None) -> Tensor | None:
    """Does the work of `cpu_rotated.trimmed_blocks`, but compiles its kernel only once that pays."""
    kernel = len(vectors), f, guide.spare if guide else 0, vectors[0].dtype
    _aggregated[kernel] += len(vectors) * basis.length + CALL_NUMBERS
    if basis.length >= COMPILED_AT_ONCE or _aggregated[kernel] >= COMPILED_AFTER:
        from p2pnode.aggregation.kernels import cpu_rotated  # The import is late because it loads a compiler.

        return cpu_rotated.trimmed_blocks(vectors, f, basis, guide)
    out = _trimmed_blocks(stacked := stack_rows(vectors), f, basis, guide)
    return out if _is_finite(stacked) and _is_finite(out) else None


def _is_finite(values: Tensor) -> bool:
    return bool(np.isfinite(values.float().numpy()).all())


def _trimmed_blocks(vectors: Tensor, f: int, basis: Basis, guide: Guide | None = None) -> Tensor:
    """Returns a vector with the rule's result in all blocks. Its unrotated values are zero."""
    out = vectors.new_zeros(vectors.shape[1])
    blocks = (coordinate.BLOCK_PER_THREAD if out.is_cpu else coordinate.BLOCK_ON_ACCELERATOR) // BLOCK
    # Every tile begins at a multiple of the period, so all have the same signs.
    periods = min(blocks, basis.length // BLOCK) // PERIOD + 1
    if out.is_cpu and out.dtype == torch.float32:
        with np.errstate(all="ignore"):  # The caller finds an overflow in the result.
            _fill(out.numpy(), vectors.numpy(), np.tile(SIGNS, periods), f, guide, _batches(basis, blocks))
    else:
        signs = torch.from_numpy(SIGNS).to(out.device, torch.promote_types(out.dtype, torch.float32))
        _fill(out, vectors, signs.repeat(1, periods), f, guide, _batches(basis, blocks))
    return out


def _fill(out: Array, vectors: Array, signs: Array, f: int, guide: Guide | None, batches: Iterator[list[Tile]]) -> None:
    """Writes the rule's result into these tiles of `out`. It computes in the dtype of the signs."""
    for tiles in batches:
        ends = [0, *accumulate(tile.stop - tile.first for tile in tiles)]
        # All steps share this memory, because the first access to new memory takes longer than their arithmetic.
        values, spare = library(out).empty((2, len(vectors) + 1, BLOCK, ends[-1]), dtype=signs.dtype, device=out.device)
        for tile, (start, stop) in zip(tiles, pairwise(ends), strict=True):
            values[:-1, :, start:stop] = tile.of(vectors)
        joined = library(out).concatenate([signs[:, : stop - start] for start, stop in pairwise(ends)], axis=1)
        result = _trimmed(values, spare, joined, f, guide)
        for tile, (start, stop) in zip(tiles, pairwise(ends), strict=True):
            tile.of(out)[:] = result[:, start:stop]


def _batches(basis: Basis, blocks: int) -> Iterator[list[Tile]]:
    """Yields all tiles in lists of at most so many blocks, so that small tensors share the cost of the calls."""
    batch, room = list[Tile](), blocks
    for tile in basis.tiles(blocks):
        if tile.stop - tile.first > room:
            yield batch
            batch, room = [], blocks
        batch.append(tile)
        room -= tile.stop - tile.first
    if batch:
        yield batch


def _trimmed(values: Array, spare: Array, signs: Array, f: int, guide: Guide | None) -> Array:
    """Applies the rule to k blocks. `signs` and the result have the shape (BLOCK, k).

    `values` has the shape (n+1, BLOCK, k), and its last row is free for the origin. It is overwritten, as is `spare`.
    """
    (origin,) = coordinate.ranks(values[: honest_majority_quorum(f)], f, f + 1)
    values[-1] = origin
    # The difference of two coordinates has 2·BLOCK terms. Each is divided by that first, so that no sum can overflow.
    values *= signs / (2 * BLOCK)
    coordinates = _hadamard(values, spare)
    kept = [one - coordinates[-1] for one in coordinate.ranks(coordinates[:-1], f, len(values) - 1 - f)]
    if guide is None:
        result = _twice_the_mean(kept)
    else:
        terms = ((one - coordinates[-1]) * weight for one, weight in zip(coordinates, 2 * guide.weights, strict=False))
        result = reduce(add, terms).clip(_twice_the_mean(kept[: -guide.spare]), _twice_the_mean(kept[guide.spare :]))
    origin += 0.0  # This turns −0 into +0, because processors differ in which of the two is their minimum.
    return origin + _hadamard(result, spare[0]) * signs


def _twice_the_mean(rows: list[Array]) -> Array:
    return reduce(add, rows) * (2 / len(rows))


def _hadamard(values: Array, spare: Array) -> Array:
    """Returns the Hadamard transform of blocks of shape (…, BLOCK, k). Applied twice, it multiplies them by BLOCK.

    It only adds and subtracts, because a GPU may round the inputs of a matrix product to ten bits. The order of
    these operations is part of the permanent format. It overwrites both arrays, which have the same shape.
    """
    operations = library(values)
    for _ in range(BLOCK.bit_length() - 1):
        even, odd = values[..., ::2, :], values[..., 1::2, :]
        operations.add(even, odd, out=spare[..., : BLOCK // 2, :])
        operations.subtract(even, odd, out=spare[..., BLOCK // 2 :, :])
        values, spare = spare, values
    return values
