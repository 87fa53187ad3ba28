"""Detects when a low-precision wire dtype rounds away the change that a node's step made to its model.

A node that sends its whole model rounds the weights, which are far larger than the change of one step. So the rounding
error can exceed that change.
"""

import numpy as np

from p2pnode.arrays.vectors import Vector, from_wire, to_wire
from p2pnode.protocols.header import INT8, Slot

ERROR_MAX = 0.5
"""The rounding error of a 16-bit float is harmless up to this multiple of the update, both measured by their L2 norms.

At a ratio of 1, rounding to the nearest number loses the whole update.
"""

RANDOM_ERROR_MAX = 2.0
"""The rounding error of int8 is harmless up to this multiple of the update, both measured by their L2 norms.

The limit is higher than that of floats, because int8's stochastic rounding keeps the update's mean and only adds noise.
"""

_RUN, _RUNS = 1024, 64
"""The error is estimated on at most `_RUNS` evenly spaced stretches of the model, each of `_RUN` consecutive numbers.

A stretch consists of whole int8 blocks, so it gets the same scales as it would in the whole vector.
"""


def rounding_harm(model: Vector, updated: Vector, dtype: int) -> str | None:
    """Returns a warning if rounding the updated model to the wire dtype loses much of its update, and None otherwise.

    The warning states the cause and a remedy. The loss is estimated on a sample of the model's numbers.

    Args:
        model: the model's parameters before the step.
        updated: the model's parameters after the step. The update is the difference of the two vectors.
        dtype: the code of the dtype in which the node sends vectors to its peers.
    """
    starts = range(0, len(model), _RUN * -(-len(model) // (_RUN * _RUNS)))
    before, after = (np.concatenate([vector[at : at + _RUN] for at in starts]) for vector in (model, updated))
    exact = after.astype(np.float64)
    update = float(np.linalg.norm(exact - before))
    error = float(np.linalg.norm(exact - from_wire(to_wire(after, dtype, Slot(0)))))
    if update == 0 or error <= (RANDOM_ERROR_MAX if dtype == INT8 else ERROR_MAX) * update:
        return None
    return (
        f"rounding the model for the wire errs by {error / update:.1f} times this step's update. Remedy: make a "
        "network with --wire float32, with more --local-steps, or with --recipe consensus, which rounds only updates"
    )
