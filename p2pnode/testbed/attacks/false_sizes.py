"""Lies about gradient sizes. Undefended, one member that states huge sizes makes every honest update vanish.

A small false size aims to lengthen the honest updates, which would give a false update more room. A large one aims to
shorten them. The aimed lies choose between the two for each row and each column, after they have seen the honest sizes
of the round.
"""

from collections.abc import Collection, Iterable
from typing import TYPE_CHECKING

import numpy as np
import torch
from torch import Tensor

from p2pnode.aggregation.gradient_sizes import (
    CODE_OF_ONE,
    CODES_PER_OCTAVE,
    SIZES,
    UNSTATED,
    Codes,
    WeightSizes,
    median_codes,
)
from p2pnode.testbed.attacks.registry import ON_SIZES
from p2pnode.training.gradient_weighting.sizes import SizeFormat

if TYPE_CHECKING:
    from p2pnode.defence.stages.tensor_norm import TensorNorm

SMALLEST, LARGEST = np.uint8(UNSTATED + 1), np.uint8(len(SIZES) - 1)


def lie_among(attacks: Collection[str]) -> str | None:
    """Returns the last of these attacks that lies about sizes, since a node can tell only one such lie."""
    return next((name for name in reversed(list(attacks)) if name in ON_SIZES), None)


def false_sizes(attack: str, honest: Codes) -> Codes:
    """Returns the false statement of an attack of `ON_SIZES`, given the h honest ones, of shape (h, nbytes).

    A place counts as one site's own if that site's size is at least twice the median.
    """
    if attack in ("sizes-zero", "sizes-huge"):
        return np.full(honest.shape[1], LARGEST if attack == "sizes-huge" else SMALLEST)
    is_own = honest.max(axis=0) >= np.median(honest, axis=0) + CODES_PER_OCTAVE
    return np.where(is_own == (attack == "sizes-mute"), LARGEST, SMALLEST)


def median_sizes(form: SizeFormat, statements: Iterable[Codes]) -> Tensor | None:
    """Returns the gradient size of each weight by the median of these statements, or None if all are empty."""
    if not (stated := [one for one in statements if one.any()]):
        return None
    weights = np.empty(form.parts[-1].weights.stop, np.float32)
    WeightSizes(form.parts, median_codes(stated)).read(slice(0, len(weights)), weights)
    return torch.from_numpy(weights)


def sizes_in_norm(norm: TensorNorm) -> Tensor | None:
    """Returns the gradient size of each weight as the masks' bound takes it, or None if that is Euclidean."""
    if (norm.codes == CODE_OF_ONE).all():
        return None
    return torch.from_numpy(SIZES.take(norm.codes).repeat([tensor.stop - tensor.start for tensor in norm.tensors]))
