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
from p2pnode.protocols.committee import one_honest_quorum
from p2pnode.updates.kernels import InnerProduct, SquaredLength, ieee_arithmetic, spans, whole_blocks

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

    def applied(self, agreed: Vector) -> Vector:
        """Returns the agreed model, moved back to the limit in those weights that the step has changed."""
        excess = self._outward([agreed])[0] - self._limit
        if not excess > 0:
            return agreed
        result, changed, own_update = np.empty_like(agreed), SquaredLength(), SquaredLength()
        with ieee_arithmetic(), np.errstate(over="ignore"):
            for span in spans(len(agreed)):
                last = self._last[span]
                changed.add(whole_blocks(np.multiply(last, agreed[span] != last, out=result[span])))
                own_update.add(whole_blocks(from_wire(self._own, span) - last))
            if not (squared := changed.total()):
                return agreed
            result *= np.float32(-min(excess / squared, MOVE_BACK_MAX * math.sqrt(own_update.total() / squared)))
            result += agreed
        return result

    def _outward(self, models: Sequence[WireVector]) -> list[float]:
        """Returns each model's inner product with the last one. A short wire is converted a span at a time."""
        products = [InnerProduct() for _ in models]
        with ieee_arithmetic():
            for span in spans(len(self._last)):
                last = whole_blocks(self._last[span])
                for product, model in zip(products, models, strict=True):
                    product.add_products(last, whole_blocks(from_wire(model, span)))
            return [product.total() for product in products]
