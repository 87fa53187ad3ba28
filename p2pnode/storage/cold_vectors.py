"""Keeps the vectors that a node seldom uses in files, if they are large: the residual, and the best model so far.

Each adds the exchanged parameters once to the `HOME_MODELS` of a home, until the node stops.
"""

from collections.abc import Callable
from pathlib import Path

import numpy as np

from p2pnode.arrays import scratch
from p2pnode.arrays.vectors import Vector
from p2pnode.protocols.rounds.transfers.retention import HOME_MODELS

COLD_BYTES_MIN = 128 * 2**20
"""Shorter vectors stay in memory, where a pass over them is faster."""

type Allocate = Callable[[int], Vector]
"""Returns so many zeros. The caller reports all reads and writes to `scratch.touched`."""


def in_memory(length: int) -> Vector:
    return np.zeros(length, np.float32)


def cold_vector(length: int, folder: Path, refused: Callable[[str], None]) -> Vector:
    """Zeros for each parameter. Their file never takes the space that the home will need.

    Args:
        refused: receives cause and remedy if a large vector must stay in memory.
    """
    if (nbytes := 4 * length) >= COLD_BYTES_MIN:
        try:
            return scratch.zeros(nbytes, folder, HOME_MODELS * nbytes).view(np.float32)
        except OSError as error:
            refused(
                f"{folder}: {error.strerror or error}, so the node takes {nbytes / 2**20:.0f} MiB more memory. "
                "Remedy: if memory is short, move the home to a disk with ext4 or XFS and more room"
            )
    return in_memory(length)
