"""Fits the basis of the rule `rotated-trimmed-mean` to a model, and finds zeros that this rule cannot keep."""

from collections.abc import Callable, Sequence
from itertools import groupby

import numpy as np
from torch import nn

from p2pnode.aggregation.basis import BLOCK, ROTATED_MIN, Basis
from p2pnode.aggregation.registry import find
from p2pnode.arrays.vectors import Vector
from p2pnode.config.recipe import Recipe

_PRUNED_SHARE, _SAMPLED = 0.05, 16
"""A tensor counts as pruned if at least this share of the values in so many of its blocks is exactly zero."""

LOST_ZEROS = (
    "the model has many weights that are exactly zero, as after pruning, and rotated-trimmed-mean does not keep them "
    "at zero. Remedy: apply the mask in the forward pass, as torch.nn.utils.prune does; or create the network with "
    "--rule trimmed-mean"
)


def model_basis(module: nn.Module, exchanged: Sequence[nn.Parameter], recipe: Recipe) -> Basis:
    """Returns the basis for the vector of a module's `exchanged` parameters. A pre-conditioner is not rotated.

    It has cuts between all tensors, and around the padding row of an embedding. The honest members agree on that row,
    and nothing else is mixed into it, so it keeps its exact values. These cuts are part of the permanent format.
    """
    owners: dict[nn.Parameter, nn.Module] = {}
    starts, length = {}, 0
    for parameter in exchanged:
        starts[parameter], length = length, length + parameter.numel()
    cuts = {*starts.values(), *slice_ends(recipe, length)}
    for layer in module.modules():
        for parameter in starts.keys() & layer.parameters(recurse=False):
            owners.setdefault(parameter, layer)
            cuts.update(starts[parameter] + end for end in _padding_row(layer, parameter))
    sizes = tuple(sum(one.numel() for one in group) for _, group in groupby(exchanged, owners.get))
    return Basis(sizes, tuple(sorted(cuts)), recipe.vector_length(length) - recipe.slice_length(length))


def exchange_basis(model: Basis, recipe: Recipe, step: int, exchange: int) -> Basis | None:
    """Returns the part of a model's basis in which an exchange aggregates, or None if its rule does not rotate."""
    return model.part(recipe.slice_at(step, model.length)) if find(recipe.exchanges[exchange].rule).rotates else None


def slice_bases(model: Basis, recipe: Recipe) -> list[Basis]:
    """Returns the part of a model's basis for each of its slices, whatever the rule."""
    return [model.part(recipe.slice_at(step, model.length)) for step in range(recipe.slices)]


def slice_ends(recipe: Recipe, length: int) -> tuple[int, ...]:
    """Returns the indices at which a model's slices begin or end. With these cuts, overlapping slices share a basis."""
    slices = (recipe.slice_at(step, length) for step in range(recipe.slices))
    return tuple(end for one in slices for end in (one.start, one.stop))


class PruningCheck:
    """Looks for pruned weights in a few blocks of each tensor.

    It must be cheap enough for every step, because the zeros are gone after the first aggregation.
    """

    def __init__(self, basis: Basis) -> None:
        samples = [
            tile.start + np.linspace(0, tile.width - 1, _SAMPLED, dtype=int)[:, None] + tile.width * np.arange(BLOCK)
            for tile in basis.tiles()
            if tile.first == 0 and tile.width * BLOCK >= ROTATED_MIN
        ]
        self._indices = np.array(samples, np.int64).reshape(-1, _SAMPLED, BLOCK)

    def finds_zeros(self, updated: Vector, before: Callable[[], Vector]) -> bool:
        """Returns whether many weights of a tensor are zero in the `updated` model.

        Blocks that were all zero `before` the update do not count, since many layers just begin at zero.
        """
        zeros = updated[self._indices] == 0
        if zeros.any():
            zeros &= before()[self._indices].any(axis=2, keepdims=True)
        return bool((zeros.mean(axis=(1, 2)) >= _PRUNED_SHARE).any())


def _padding_row(layer: nn.Module, parameter: nn.Parameter) -> tuple[int, ...]:
    """Returns the indices at which the padding row begins and ends in a layer's parameter, if it has one.

    The layer's class does not count, because only some members may have compiled their model by `torch.jit.script`.
    """
    index = getattr(layer, "padding_idx", None)
    if not isinstance(index, int) or parameter.dim() != 2 or not parameter.numel():
        return ()
    rows, width = parameter.shape
    row = index % rows
    return row * width, (row + 1) * width
