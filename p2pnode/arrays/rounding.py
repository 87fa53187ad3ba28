"""Finds out whether a short wire dtype rounds away a node's updates. It rounds the model, which is far larger."""

import numpy as np

from p2pnode.arrays.vectors import Vector, from_wire, to_wire
from p2pnode.protocols.header import INT8, Slot

ERROR_MAX = 0.5
"""The largest harmless rounding error, relative to the update. Rounding to nearest loses all of it at 1."""

RANDOM_ERROR_MAX = 2.0
"""The same for int8, whose random rounding keeps an update's mean and adds noise."""

_RUN, _RUNS = 1024, 64
"""The sample: so many evenly spaced runs of numbers, each of whole int8 blocks."""


def rounding_harm(model: Vector, updated: Vector, dtype: int) -> str | None:
    """Cause and remedy, if rounding the updated model to the wire dtype loses much of its update."""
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
