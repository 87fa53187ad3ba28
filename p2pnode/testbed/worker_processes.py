"""How worker processes of simulations and experiments begin and end."""

import os
import sys
from multiprocessing import get_context, parent_process
from multiprocessing.context import ForkServerContext, SpawnContext
from threading import Thread


def worker_context(*, optimizers: bool = False) -> ForkServerContext | SpawnContext:
    """Starts processes that have loaded torch and the simulator.

    On Linux, one process loads them, and the workers are its forks: they start in milliseconds and share that memory.
    They have the environment of the first start. Elsewhere each worker loads all anew, as system libraries may not
    survive a fork.

    Args:
        optimizers: whether to load what torch's optimizers import on their first use, too. That takes two seconds.
    """
    if sys.platform != "linux":
        return get_context("spawn")
    context = get_context("forkserver")
    context.set_forkserver_preload(["p2pnode.testbed.simulation.trial", *["torch._dynamo"] * optimizers])
    return context


def end_with_parent() -> None:
    """Let this worker end at once if its parent is killed, also during its work."""
    parent = parent_process()
    assert parent is not None

    def wait() -> None:
        parent.join()
        os._exit(1)

    Thread(target=wait, daemon=True).start()
