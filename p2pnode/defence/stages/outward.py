"""Keeps the weights of `trimmed` from growing faster than the sites make them grow.

A trimmed mean of unlike sites errs in every coordinate, and an attacker adds to that. Where the loss is flat, nobody
pulls back, so the weights grow. Larger weights give longer updates and larger errors, until the run explodes.

So a node takes the trimmed mean of one more coordinate of each tensor: that along the tensor's last value, which is the
*outward* direction. It is an upper limit, so the errors of all other coordinates cannot add up in this one. That needs
no memory of earlier steps, and no site's learning rate.

Each tensor has its own limit. Under a common one, a tensor that keeps growing would shrink all others.
"""

import math
from collections.abc import Sequence

import numpy as np

from p2pnode.aggregation.reproducible import Array, total
from p2pnode.arrays.vectors import Vector, WireVector, from_wire
from p2pnode.defence.stages.unanimous import Unanimous
from p2pnode.updates.kernels import (
    SPAN,
    InnerProduct,
    SquaredLength,
    chunks,
    ieee_arithmetic,
    squared_length,
    whole_blocks,
)

MOVE_BACK_MAX = 10
"""A node moves a tensor back by at most so many lengths of its own update of that tensor.

Nodes may find different limits. With this bound, they drift apart no more than in a longer local step, whatever their
distance was, so the agreement still brings them together. It must be wide, since a peer's updates can be much longer.
"""


class OutwardLimit:
    """A step may move each tensor as far outward as its first `models` do in their trimmed mean.

    Args:
        own: the model that this node has proposed.
        last: the model that it has adopted last. The limit holds both vectors.
        tensors: the places of the tensors in a model.
    """

    def __init__(
        self, models: Sequence[WireVector], own: WireVector, last: Vector, tensors: Sequence[slice], f: int
    ) -> None:
        self._own, self._last, self._tensors = own, last, tensors
        with np.errstate(invalid="ignore"):
            kept = np.sort(self._outward(models), axis=0)[f : len(models) - f]  # NaN counts as the farthest.
            self._limits = total(kept) / len(kept)

    def applied(self, agreed: Vector, unanimous: Unanimous | None) -> Vector:
        """Returns the agreed model, with each tensor moved back to its limit. That may be `agreed` itself.

        The sites may have frozen, pruned or clamped weights. So a weight stays if it is `unanimous`, unchanged or zero,
        and no weight leaves the range of its tensor.
        """
        excesses = self._outward([agreed])[0] - self._limits
        exceeding = [(place, excess) for place, excess in zip(self._tensors, excesses, strict=True) if excess > 0]
        if not exceeding:
            return agreed
        model = agreed.copy()
        with ieee_arithmetic(), np.errstate(over="ignore"):
            for place, excess in exceeding:
                tensor, last = model[place], self._last[place]
                # A short wire rounds a frozen weight, and only the own model shows to which value.
                unchanged = last if self._own.dtype == np.float32 else from_wire(self._own, place)
                back = last * ((tensor != unchanged) & (tensor != 0))
                if unanimous is not None:
                    unanimous.clear(back, place.start)
                if length := math.sqrt(squared_length(back)):
                    # The trimming can drop most of what set the limit. The few other weights must not pay for that,
                    # so they move no farther than the step has moved them, and not beyond zero.
                    step, own_update = self._distance(agreed, place), self._distance(self._own, place)
                    back *= np.float32(-min(excess / length, step, MOVE_BACK_MAX * own_update, length) / length)
                    back += tensor
                    back.clip(tensor.min(), tensor.max(), out=tensor)
        return model

    def _distance(self, model: WireVector, place: slice) -> float:
        """Returns the distance of a model's tensor from its last value."""
        squared = SquaredLength()
        for span in chunks(place.stop, SPAN, place.start):
            squared.add(whole_blocks(from_wire(model, span) - self._last[span]))
        return math.sqrt(squared.total())

    def _outward(self, models: Sequence[WireVector]) -> Array:
        """Returns the inner products with the last model, in a row for each model and a column for each tensor.

        A short wire is converted a span at a time.
        """
        found = np.empty((len(models), len(self._tensors)))
        with ieee_arithmetic():
            for column, place in zip(found.T, self._tensors, strict=True):
                products = [InnerProduct() for _ in models]
                for span in chunks(place.stop, SPAN, place.start):
                    last = whole_blocks(self._last[span])
                    for product, model in zip(products, models, strict=True):
                        product.add_products(last, whole_blocks(from_wire(model, span)))
                column[:] = [product.total() for product in products]
        return found
