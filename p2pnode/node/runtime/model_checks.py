"""Checks the final model, so that one which is not finite, or which nobody trained, is never a success."""

import math
from collections.abc import Iterator

import numpy as np
from numpy.typing import NDArray

from p2pnode.arrays.vectors import Vector, from_wire, to_wire
from p2pnode.config.recipe import Recipe
from p2pnode.node.runtime.divergence.growth import size_of
from p2pnode.protocols.header import INT8, Slot
from p2pnode.training.learner import Learner
from p2pnode.training.parameters.flat_model import is_finite
from p2pnode.training.parameters.sharded import pieces
from p2pnode.updates.kernels import BLOCK, chunks

AGAINST_DIVERGENCE = "lower the learning rate, check the data for NaN, and against attacks choose a robust recipe"

DIVERGED_BEFORE = f"training diverged, as an earlier start of this node has found. Remedy: {AGAINST_DIVERGENCE}"

UNTRAINED = (
    "nobody trained the model: it still has its initial weights. Remedy: check that the learning rate is above 0"
)

_EXPLODED = 1e4
"""If training fails from a model with such a weight, the model is the cause, and not one batch."""

_ROUNDING, _ROUNDING_AT_RANDOM = 2.0**-22, 2.0**-10
"""The relative error of a block: from a rule that averages equal models, and from int8, which may move a few codes."""

_FACTORS: NDArray[np.float64] = np.sqrt(np.linspace(1, 4, BLOCK))
"""The changes of a softmax layer add up to zero, so a plain sum would not show them."""


class InitialModel:
    """Recognizes the initial weights, also after exchanges have rounded them. It keeps one sum for each block.

    Attributes:
        size: The root mean square of these weights.
    """

    def __init__(self, vector: Vector, recipe: Recipe) -> None:
        self._dtype, self.size = recipe.dtype, size_of(vector)
        rounding = _ROUNDING_AT_RANDOM if recipe.dtype == INT8 else _ROUNDING
        self._tolerance = rounding if recipe.consensus is None else 0.0
        self._sums = [terms.sum(axis=1) for terms in self._terms(vector)]

    def matches(self, vector: Vector) -> bool:
        return all(
            (np.abs(terms.sum(axis=1) - sums) <= self._tolerance * np.abs(terms).sum(axis=1)).all()
            for terms, sums in zip(self._terms(vector), self._sums, strict=True)
        )

    def _terms(self, vector: Vector) -> Iterator[NDArray[np.float64]]:
        """Those of each chunk, (blocks, BLOCK)."""
        rounded = from_wire(to_wire(vector, self._dtype, Slot(0)))  # as the first step sends it
        for chunk in chunks(len(rounded)):
            yield np.pad(rounded[chunk].astype(np.float64), (0, -chunk.stop % BLOCK)).reshape(-1, BLOCK) * _FACTORS


def has_exploded(vector: Vector) -> bool:
    return bool(max(vector.max(), -vector.min()) > _EXPLODED)


def weights_failure(learner: Learner) -> str | None:
    """Cause and remedy, if a weight that training changes is not finite. A constant, such as a mask, may be."""
    module = learner.module
    running = (buffer for layer in learner.norm_layers for buffer in layer.buffers())
    changing = {id(tensor) for tensor in (*learner.exchanged, *running)}
    for name, tensor in (*module.named_parameters(), *module.named_buffers()):
        trained = (tensor.requires_grad or id(tensor) in changing) and not tensor.is_meta
        if trained and not all(map(is_finite, pieces(tensor))):
            return f"the final model has NaN or infinity in {name}. Remedy: {AGAINST_DIVERGENCE}"
    return None


def loss_failure(loss: float, initial: float = 0.0) -> str | None:
    """Cause and remedy, if the final model's loss is not finite. The training is not to blame if `initial` is not."""
    if math.isfinite(loss):
        return None
    if math.isfinite(initial):
        return f"the final model's test loss is {loss}. Remedy: {AGAINST_DIVERGENCE}"
    return (
        f"the final model's test loss is {loss}, and the initial model's was {initial}. Remedy: check this site's "
        'held-out data for NaN. A script without such data says so by "samples": 0'
    )


def invalid_loss(loss: float, step: int) -> tuple[str, str]:
    """Returns the text and the remedy of the note on a site's first test loss that is not finite."""
    model = f"the model after step {step} of the network" if step else "the initial model"
    text = f"this site's test loss of {model} is {loss}, and such a final one fails the run"
    remedy = "check this site's held-out data for NaN and huge values"
    return text, remedy + ". If most sites have this note, the model has diverged: lower the learning rate" * bool(step)


NO_TEST_DATA = "this site's test data have 0 samples, so it scores no model", "give it held-out data, if it has any"
"""The text and the remedy of the note for such a site. It trains like any other."""
