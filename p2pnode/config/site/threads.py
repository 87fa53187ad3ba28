"""This module decides how many CPU threads compute with tensors, and how idle threads wait.

It imports neither torch nor NumPy, because these libraries read their settings when they are loaded.
"""

import os
from typing import TYPE_CHECKING

from p2pnode.config.site.cores import usable_cores

if TYPE_CHECKING:
    from p2pnode.config.genesis import Genesis

THREADS = "OMP_NUM_THREADS"
"""torch, NumPy's BLAS and Arrow read their number of threads from this environment variable when they load."""

_SLEEP_WHEN_IDLE = {"OMP_WAIT_POLICY": "PASSIVE", "GOMP_SPINCOUNT": "3000", "OPENBLAS_THREAD_TIMEOUT": "4"}
"""These environment variables make the idle threads of OpenMP and OpenBLAS go to sleep soon.

By default, an idle thread spins for milliseconds. On a busy machine, it takes the core of the very thread that it waits
for. With these values, GNU OpenMP still spins a hundredth as long, because sleeping at once costs a small convolutional
network a quarter of its speed on an idle machine.
"""

_by_quota: dict[str, str] = {}
"""This holds `OMP_NUM_THREADS` if `prepare_libraries` set it to the CPU quota, so that the value is not mistaken for
the user's choice.
"""


def prepare_libraries() -> None:
    """Set environment variables so that numerical libraries keep to the CPU quota, and their idle threads sleep.

    The variables apply to this process and its children. A variable that the user has set stays as it is. Call this
    before NumPy and torch are loaded, and only in a process that p2pnode owns.
    """
    if THREADS not in os.environ and (cores := usable_cores()) < (os.process_cpu_count() or 1):
        _by_quota[THREADS] = str(cores)
    wanted = _SLEEP_WHEN_IDLE | _by_quota
    if "OMP_WAIT_POLICY" in os.environ:
        # The spin count would overrule the user's wait policy.
        del wanted["GOMP_SPINCOUNT"]
    for name, value in wanted.items():
        os.environ.setdefault(name, value)


def threads_for(genesis: Genesis | None = None, nodes: int = 1) -> int:
    """Return the default number of CPU threads for each node, if `nodes` nodes share this machine.

    Each node gets an equal share of the usable cores, but no more than the user's `OMP_NUM_THREADS`. The setting
    `threads` in a node's `node.toml` overrides this default.

    Args:
        genesis: the network's genesis, or None if the model is unknown. A network that trains on tables or on the task
            `digits` gets one thread, because its model is so small that more threads only cost time.
    """
    if genesis is not None and (genesis.training.task == "digits" or genesis.training.is_of_tables):
        return 1
    share = max(1, usable_cores() // nodes)
    return min(share, _of_the_user() or share)


def script_threads(nodes: int) -> int:
    """Return the number of CPU threads for each training script, if `nodes` scripts share this machine.

    A script gets the user's `OMP_NUM_THREADS`, as it would alone. Without it, each gets an equal share of the cores.
    """
    return _of_the_user() or threads_for(nodes=nodes)


def _of_the_user() -> int:
    """Return the number of threads that the user has set in `OMP_NUM_THREADS`, or 0 if the user has set no valid one.

    A value that p2pnode has set itself gives 0. If the value is a list, its first entry counts, which is for OpenMP's
    outermost level.
    """
    first = os.environ.get(THREADS, "").partition(",")[0].strip()
    return int(first) if first.isascii() and first.isdigit() and not _by_quota else 0
