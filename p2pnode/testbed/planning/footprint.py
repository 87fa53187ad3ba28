"""Forecasts the memory that a node adds to a training loop, and the size of its home.

`scripts/bench loops` and `scripts/bench disk` compare the forecasts for `consensus` with measurements.
"""

import math
from dataclasses import dataclass

from p2pnode.arrays.vectors import wire_bytes
from p2pnode.config.recipe import Recipe
from p2pnode.defence.stages.fold import COLUMNS, ROWS
from p2pnode.node.rounds.learning import default_log_bytes
from p2pnode.node.rounds.masked.member import scheme_of
from p2pnode.protocols.committee import Committee
from p2pnode.protocols.rounds.transfers.retention import MASKED_ROUNDS_MIN, Retention
from p2pnode.storage.cold_vectors import COLD_BYTES_MIN
from p2pnode.storage.homes.model_record import KEPT_MAX
from p2pnode.storage.round_log import LARGE_BYTES
from p2pnode.testbed.planning.cost_model import CHAIN_VECTORS
from p2pnode.testbed.planning.masks import fetched_bytes, opening_bytes
from p2pnode.updates.payload import UpdateFormat

LIBRARY_BYTES = 130 * 2**20
"""The node's libraries beside torch, and its compiled kernels. Measured."""

SMALL_FILE_BYTES = 2**18
"""Keys, journal, log and history of a short run. Measured."""


@dataclass(frozen=True, slots=True)
class Footprint:
    """What a node needs in a run without faults. Earlier runs of its home are not counted.

    Args:
        memory_bytes: at the peak, beyond a loop that trains the model alone.
        disk_bytes: the home after the run.
        disk_peak_bytes: the home while a checkpoint or the final model is written beside the last one.
        scratch_bytes: beside that, in files without a name while the node runs; see `p2pnode.storage.cold_vectors`.
    """

    memory_bytes: int
    disk_bytes: int
    disk_peak_bytes: int
    scratch_bytes: int = 0


def footprint(
    recipe: Recipe,
    nodes: int,
    steps: int,
    parameters: int,
    start_bytes: int,
    trainer_bytes: int | None = None,
    *,
    keep_best: bool = False,
    in_place: bool = True,
    closing: int = 0,
    evaluations: int = 0,
) -> Footprint:
    """The footprint of one node.

    Args:
        nodes: the members that exchange vectors with each other.
        start_bytes: of the file of initial weights. The home keeps a copy with the run.
        trainer_bytes: the built-in trainer's state beside the model. None for a script, which keeps its own, and leaves
            its final weights in the home.
        in_place: whether the home's file system `overwrites_in_place`.
        keep_best: whether the common state has the best model, as with `--keep-best` or `--rollback`.
        closing: the members of the round that certifies the model of an asynchronous recipe; 0 without that round.
        evaluations: how often the site scores the model on the way. The home keeps some of these models.
    """
    model, cold, judged = 4 * parameters, 0, folded_bytes(parameters, nodes) * recipe.judges_work
    if recipe.consensus is None:
        vector = wire_bytes(recipe.vector_length(parameters), recipe.dtype)
        slots = recipe.slots(steps - 1)
        state, memory = model, 3 * model + (2 * (nodes - 1) + slots) * vector
        memory += 2 * model * recipe.overlap  # The site keeps the last model, and its progress since.
        memory += CHAIN_VECTORS * model * (recipe.codec is not None)
        memory += 2 * model * recipe.judges_work  # The outward limit holds the last model, and its own result.
        kept = saving = between = min(steps, 1 + recipe.retained_steps) * slots * vector + closing * model
    else:
        scheme = scheme_of(recipe, Committee(nodes, 0), parameters)  # no size depends on f
        updates = nodes * (scheme or UpdateFormat(recipe.consensus.codec, parameters)).nbytes
        state = model * (2 if recipe.consensus.outer_momentum else 1) + model * keep_best
        # With the residual, or what is being masked. All updates may be on their way at once.
        memory = state + model * (1 + recipe.overlap) + updates
        if in_place and model >= COLD_BYTES_MIN:
            cold = model * ((scheme is None) + keep_best)
        room = default_log_bytes(parameters, state + judged, trainer_bytes or 0, trainer=trainer_bytes is not None)
        if scheme is not None:
            if scheme.piece_bytes < LARGE_BYTES:
                memory += opening_bytes(scheme)
            else:  # masking, exchange and opening follow each other, and each frees its memory
                memory += max(2 * model + scheme.nbytes, updates, opening_bytes(scheme)) - model - updates
            updates += fetched_bytes(scheme)
            room = max(room, MASKED_ROUNDS_MIN * updates)
        kept, saving, between = (min(steps, rounds) * updates for rounds in _logged_rounds(steps, updates, room, state))
    checkpoint = state + judged + (trainer_bytes or 0)
    running = SMALL_FILE_BYTES + 2 * start_bytes + checkpoint + min(evaluations, KEPT_MAX) * max(start_bytes, model)
    final_bytes = start_bytes if trainer_bytes is None or recipe.consensus is not None or closing else 0
    final = running + kept + final_bytes
    peak = max(final + final_bytes, running + saving + checkpoint, running + between)
    return Footprint(LIBRARY_BYTES + memory + judged - cold, final, peak, cold)


def folded_bytes(parameters: int, nodes: int) -> int:
    """Estimates the state of a judge, which grows with the number of the model's matrices.

    Usual models have about √parameters / 200 of them: 24 in a transformer of 23 million, and 170 in one of 1.2 billion.
    """
    return 4 * (nodes + 2 + 2 * COLUMNS // ROWS) * min(parameters, math.isqrt(parameters) * ROWS * COLUMNS // 200)


def _logged_rounds(steps: int, round_bytes: int, room: int, state_bytes: int) -> tuple[int, int, int]:
    """The rounds in the log at the end, and at most during a checkpoint and between two."""
    if room < 2 * round_bytes:
        return 1, 1, 1 + (2 * round_bytes <= room + state_bytes)
    rounds, _, batch = Retention.within(room // round_bytes)
    return rounds + (steps - rounds) % batch, rounds + batch, rounds + batch
