"""Decides how many CPU threads compute with tensors, and how idle ones wait. It loads neither torch nor NumPy."""

import os
from typing import TYPE_CHECKING

from p2pnode.config.site.cores import allowed_cores, usable_cores

if TYPE_CHECKING:
    from p2pnode.config.genesis import Genesis

THREADS = "OMP_NUM_THREADS"
"""torch, NumPy's BLAS and Arrow read this variable when they load."""

_SLEEP_WHEN_IDLE = {"OMP_WAIT_POLICY": "PASSIVE", "GOMP_SPINCOUNT": "3000", "OPENBLAS_THREAD_TIMEOUT": "4"}
"""By default, an idle thread spins for milliseconds. On a busy machine, it takes the core of the very thread that it
waits for. GNU OpenMP still waits a hundredth as long for the next operation: sleeping at once costs a small
convolutional network a quarter of its speed on an idle machine."""

_by_quota: dict[str, str] = {}
"""What `prepare_libraries` has put into the environment in the user's place."""


def prepare_libraries() -> None:
    """Let the libraries of this process and its children keep to the quota, and sleep when idle.

    The user's variables win. Call it before NumPy and torch are loaded, and only in a process that p2pnode owns.
    """
    if THREADS not in os.environ and (cores := usable_cores()) < allowed_cores():
        _by_quota[THREADS] = str(cores)
    wanted = _SLEEP_WHEN_IDLE | _by_quota
    if "OMP_WAIT_POLICY" in os.environ:
        del wanted["GOMP_SPINCOUNT"]  # it would overrule that
    for name, value in wanted.items():
        os.environ.setdefault(name, value)


def threads_for(genesis: "Genesis | None" = None, nodes: int = 1) -> int:
    """The threads for each of so many nodes on this machine, unless `threads` in its node.toml says otherwise.

    Args:
        genesis: None if the model is unknown. Those of tables and digits are so small that more threads only cost time.
    """
    if genesis is not None and (genesis.training.task == "digits" or genesis.training.is_of_tables):
        return 1
    share = max(1, usable_cores() // nodes)
    return min(share, _of_the_user() or share)


def script_threads(nodes: int) -> int:
    """The threads for each of so many scripts on this machine. A script gets the user's number, as it would alone."""
    return _of_the_user() or threads_for(nodes=nodes)


def _of_the_user() -> int:
    """0 if the variable is not the user's, or OpenMP would ignore it. A list names the outermost level first."""
    first = os.environ.get(THREADS, "").partition(",")[0].strip()
    return int(first) if first.isascii() and first.isdigit() and not _by_quota else 0
