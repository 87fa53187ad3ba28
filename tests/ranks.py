"""Sites of real ranks on the CPU. They are forked from a process that has imported torch, and meet in a file."""

import multiprocessing
import os
import sys
import traceback
import uuid
from contextlib import contextmanager
from functools import cache
from multiprocessing import forkserver, resource_tracker
from unittest.mock import patch

import torch
from torch import distributed

from tests.loopback import PATIENCE_S
from tests.startup import warm_start

_FORKS = multiprocessing.get_context("forkserver")

_PRELOADED = ("tests.sharded_loops", "p2pnode.loop.attachment", "torch._dynamo")

_WARM = (
    {warm_start.WANTED: warm_start.fingerprint()} if warm_start.SERVER in os.environ and sys.platform == "linux" else {}
)
"""Under pytest, these variables let the server start with torch loaded, as the fixture `warm` does."""


@cache
def _server(imports):
    server = forkserver.ForkServer()  # not that of the simulations
    server.set_forkserver_preload([__name__, *_PRELOADED, *imports, "tests.startup.last_import"])
    resource_tracker.ensure_running()  # The server would start it, and it needs no torch.
    with patch.dict(os.environ, _WARM):
        server.ensure_running()
    return server


def _as_rank(job, arguments, rank, count, store, answer, variables):
    os.environ.clear()
    os.environ.update(variables, GLOO_SOCKET_IFNAME="lo0" if sys.platform == "darwin" else "lo")
    torch.set_num_threads(1)
    distributed.init_process_group("gloo", f"file://{store}", rank=rank, world_size=count)
    try:
        answer.send((job(*arguments), None))
    except BaseException as error:
        answer.send((None, "".join(traceback.format_exception(error))))
    os._exit(0)


class Site:
    def __init__(self, processes, answers):
        self.processes, self._answers = processes, answers

    def outcome(self, rank):
        """What the job returned at this rank, and the traceback if it failed."""
        assert self._answers[rank].poll(PATIENCE_S), f"rank {rank} hangs"
        return self._answers[rank].recv()

    def results(self):
        outcomes = [self.outcome(rank) for rank in range(len(self.processes))]
        assert not (errors := [error for _, error in outcomes if error]), "\n".join(errors)
        return [result for result, _ in outcomes]


@contextmanager
def ranks(count, folder, job, *arguments, imports=()):
    """Run a function of a module in `tests` at so many ranks. It must not return tensors, which die with their rank."""
    store, pipes = folder / f"store-{uuid.uuid4()}", [_FORKS.Pipe(duplex=False) for _ in range(count)]
    processes = [
        _FORKS.Process(target=_as_rank, args=(job, arguments, rank, count, store, answer, dict(os.environ)))
        for rank, (_, answer) in enumerate(pipes)
    ]
    try:
        for process, (_, answer) in zip(processes, pipes, strict=True):
            with patch.object(forkserver, "connect_to_new_process", _server(imports).connect_to_new_process):
                process.start()
            answer.close()
        yield Site(processes, [end for end, _ in pipes])
    finally:
        for process in (each for each in processes if each.pid):
            process.kill()
            process.join()
