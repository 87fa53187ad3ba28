"""Forecasts the memory that a node adds to a training loop, and the size of its home.

`scripts/bench loops` compares the forecasts for `consensus` with measurements.
"""

from dataclasses import dataclass

from p2pnode.config.recipe import Recipe
from p2pnode.protocols.rounds.retention import FORGET_EVERY, RETAINED_ROUNDS
from p2pnode.updates.payload import UpdateFormat
from p2pnode.vectors import wire_bytes

LIBRARY_BYTES = 110 * 2**20
"""The node's libraries beside torch, and its compiled kernels. Measured."""

SMALL_FILE_BYTES = 2**18
"""Keys, journal, log and history of a short run. Measured."""


@dataclass(frozen=True, slots=True)
class Footprint:
    """What a node needs in a run without faults.

    Args:
        memory_bytes: at the peak, beyond a loop that trains the model alone.
        disk_bytes: the home after the run.
        disk_peak_bytes: the home while a checkpoint or the final model is written beside the last one.
    """

    memory_bytes: int
    disk_bytes: int
    disk_peak_bytes: int


def footprint(
    recipe: Recipe, nodes: int, steps: int, parameters: int, start_bytes: int, trainer_bytes: int | None = None
) -> Footprint:
    """The footprint of one node.

    Args:
        nodes: the members that exchange vectors with each other.
        start_bytes: of the file of initial weights.
        trainer_bytes: the built-in trainer's state beside the model. None for a script, which keeps its own, and leaves
            its final weights in the home.
    """
    model = 4 * parameters
    if recipe.consensus is None:
        vector = wire_bytes(recipe.vector_length(parameters), recipe.dtype)
        slots = recipe.slots(steps - 1)
        state, memory = model, 3 * model + (2 * (nodes - 1) + slots) * vector
        kept = most = min(steps, 1 + recipe.retained_steps) * slots * vector
    else:
        updates = nodes * UpdateFormat(recipe.consensus.codec, parameters).nbytes
        state = model * (2 if recipe.consensus.outer_momentum else 1)
        # With the residual. The own update exists only between passes, when the loop is below its peak.
        memory = state + model + updates - updates // nodes
        kept = min(steps, RETAINED_ROUNDS + (steps - RETAINED_ROUNDS) % FORGET_EVERY) * updates
        most = min(steps, RETAINED_ROUNDS + FORGET_EVERY) * updates
    checkpoint = state + (trainer_bytes or 0)
    running = SMALL_FILE_BYTES + start_bytes + checkpoint
    final_bytes = start_bytes if trainer_bytes is None or recipe.consensus is not None else 0
    final = running + kept + final_bytes
    return Footprint(LIBRARY_BYTES + memory, final, max(final + final_bytes, running + most + checkpoint))
