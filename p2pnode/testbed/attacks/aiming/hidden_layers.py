"""Finds the hidden linear layers in a flat model, and the pull that switches their units off."""

import math
from collections.abc import Sequence
from itertools import accumulate
from typing import NamedTuple

import torch
from torch import Tensor


class HiddenLayer(NamedTuple):
    """The places in the flat vector of a matrix of `units` rows, of its bias, and of the next matrix."""

    units: int
    rows: slice
    biases: slice
    outputs: slice


def hidden_layers(shapes: Sequence[Sequence[int]]) -> list[HiddenLayer]:
    """Returns those of a model whose tensors have these shapes, from the input to the output."""
    starts = [0, *accumulate(map(math.prod, shapes))]
    return [
        HiddenLayer(first[0], *(slice(*starts[index + part : index + part + 2]) for part in range(3)))
        for index, (first, bias, second) in enumerate(zip(shapes, shapes[1:], shapes[2:], strict=False))
        if len(first) == len(second) == 2 and [*bias] == [first[0]] == [second[1]] and all((*first, *second))
    ]


_ALIVE = 0.01
"""A unit is alive while the honest sites move its bias by this share of the largest such move in its layer."""


def killing_pull(layer: HiddenLayer, model: Tensor, moves: Tensor) -> Tensor:
    """Returns a pull that lowers the output of the layer's weakest living unit. It needs no data.

    The honest sites hardly resist, since other units take over. And a ReLU that is off has no gradient, so the harm
    outlasts the pull.

    Args:
        moves: the honest updates, as rows. A unit's row moves by its inputs times the move of its bias, which shows
            the attacker these inputs.
    """
    rows, biases = moves[:, layer.rows].reshape(len(moves), layer.units, -1), moves[:, layer.biases]
    activity = biases.norm(dim=0)
    strength = activity * model[layer.outputs].view(-1, layer.units).norm(dim=0)
    chosen = strength.masked_fill(activity <= _ALIVE * activity.max(), math.inf).argmin()
    pull = torch.zeros_like(model)
    pull[layer.rows].view(layer.units, -1)[chosen] = -biases[:, chosen] @ rows[:, chosen]
    pull[layer.biases][chosen] = -activity[chosen].square()
    return pull
