"""A node that is stopped within a step keeps the step before it."""

import asyncio
import os
import shutil
import signal
import time

import pytest
import uvloop

from p2pnode.config.site.home import Home
from p2pnode.node.runtime.stop_signals import StopSignals
from p2pnode.storage.checkpoint import load_checkpoint
from tests.loopback import PATIENCE_S, found_network
from tests.running_nodes import make, model, run_homes

pytestmark = pytest.mark.long


@pytest.fixture
def _without_nohup():
    before = signal.signal(signal.SIGHUP, signal.SIG_DFL)
    yield
    signal.signal(signal.SIGHUP, before)


@pytest.mark.usefixtures("_without_nohup")
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGHUP, None], ids=["term", "hangup", "cancel"])
def test_stop_between_local_steps_saves_at_once_and_changes_no_result(tmp_path, number):
    genesis, [home] = found_network(tmp_path / "net", 1, steps=4, recipe={"local_steps": 10})
    undisturbed = Home(shutil.copytree(home.path, tmp_path / "copy"))
    node = make(home)

    async def work(signals):
        loop, run, batch = asyncio.get_running_loop(), asyncio.create_task(node.run()), node.worker.trainer.minibatch

        def stop_in_the_third_step(t):
            if t == 23:
                os.kill(os.getpid(), number) if number else loop.call_soon_threadsafe(run.cancel)
                deadline = time.monotonic() + PATIENCE_S
                while not node._stop.is_set() and time.monotonic() < deadline:
                    time.sleep(0.01)
            return batch(t)

        node.worker.trainer.minibatch = stop_in_the_third_step
        signals.call(node.stop)
        await asyncio.wait([run])
        assert run.cancelled() or run.result() is None

    with StopSignals() as signals:
        assert signal.getsignal(signal.SIGHUP) != signal.SIG_DFL
        uvloop.run(work(signals))
    assert (node.status()["gradients"], load_checkpoint(home.checkpoint, genesis.network).step) == (24, 2)
    for each in (home, undisturbed):
        uvloop.run(run_homes([each]))
    assert model(home).tobytes() == model(undisturbed).tobytes()
