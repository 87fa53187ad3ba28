"""Fits the basis of the rule `rotated-trimmed-mean` to a model."""

from collections.abc import Sequence
from itertools import groupby

from torch import nn

from p2pnode.aggregation.basis import Basis
from p2pnode.aggregation.registry import find
from p2pnode.config.recipe import Recipe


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
    for layer in nn.Module.modules(module):
        for parameter in starts.keys() & nn.Module.parameters(layer, recurse=False):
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
