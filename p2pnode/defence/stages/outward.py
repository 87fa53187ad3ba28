"""Keeps the weights of `trimmed` from growing faster than the sites make them grow.

A trimmed mean of unlike sites errs in every coordinate, and an attacker adds to that. Where the loss is flat, nobody
pulls back, so the weights grow. Larger weights give longer updates and larger errors, until the run explodes.

So a node bounds one more coordinate by the honest range: that along its last model, which is the *outward* direction.
The errors of all other coordinates then cannot add up in this one. That needs no memory of earlier steps, and no site's
learning rate.
"""

import math
from collections.abc import Sequence

import numpy as np

from p2pnode.arrays.vectors import Vector, WireVector, from_wire
from p2pnode.defence.stages.unanimous import Unanimous
from p2pnode.protocols.committee import one_honest_quorum
from p2pnode.updates.kernels import InnerProduct, SquaredLength, ieee_arithmetic, spans, squared_length, whole_blocks

MOVE_BACK_MAX = 10
"""A node moves its model back by at most so many lengths of its own update.

Nodes may find different limits. With this bound, they drift apart no more than in a longer local step, whatever their
distance was, so the agreement still brings them together. It must be wide, since a peer's updates can be much longer.
"""


class OutwardLimit:
    """How far outward a step may move: as far as the (f+1)-th of its first `models`, and so as some honest one.

    Args:
        own: the model that this node has proposed.
        last: the model that it has adopted last. The limit holds both vectors.
    """

    def __init__(self, models: Sequence[WireVector], own: WireVector, last: Vector, f: int) -> None:
        self._own, self._last = own, last
        self._limit = float(np.sort(self._outward(models))[-one_honest_quorum(f)])  # NaN counts as the farthest.

    def applied(self, agreed: Vector, segments: Sequence[slice], unanimous: Unanimous | None) -> Vector:
        """Returns the agreed model, moved back to the limit in the weights that have the rotation's noise.

        These are the weights of the rotated `segments` that the step has changed. Values that the sites have set, such
        as `unanimous` ones or a whole tensor, must arrive exactly.
        """
        excess = self._outward([agreed])[0] - self._limit
        if not excess > 0:
            return agreed
        back = np.zeros_like(agreed)
        for segment in segments:
            # A short wire rounds a tensor that nobody has changed, so only the own model shows that it is untouched.
            if not np.array_equal(agreed[segment], from_wire(self._own, segment)):
                np.multiply(self._last[segment], agreed[segment] != self._last[segment], out=back[segment])
        if unanimous is not None:
            unanimous.clear(back)
        with ieee_arithmetic(), np.errstate(over="ignore"):
            if not (length := math.sqrt(squared_length(back))):
                return agreed
            # The trimming can drop most of what set the limit. The few other weights must not pay for that.
            step, own_update = self._distance(agreed), self._distance(self._own)
            back *= np.float32(-min(excess / length, step, MOVE_BACK_MAX * own_update, length) / length)
            back += agreed
        return back

    def _distance(self, model: WireVector) -> float:
        """Returns a model's distance from the last one."""
        squared = SquaredLength()
        for span in spans(len(self._last)):
            squared.add(whole_blocks(from_wire(model, span) - self._last[span]))
        return math.sqrt(squared.total())

    def _outward(self, models: Sequence[WireVector]) -> list[float]:
        """Returns each model's inner product with the last one. A short wire is converted a span at a time."""
        products = [InnerProduct() for _ in models]
        with ieee_arithmetic():
            for span in spans(len(self._last)):
                last = whole_blocks(self._last[span])
                for product, model in zip(products, models, strict=True):
                    product.add_products(last, whole_blocks(from_wire(model, span)))
            return [product.total() for product in products]
