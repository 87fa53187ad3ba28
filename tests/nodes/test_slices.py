"""Nodes that exchange one slice of the model in each step end with one model, also after they were away."""

import asyncio

import numpy as np
import pytest
import uvloop

from p2pnode.node.runtime import build
from p2pnode.protocols.steps.effects import CommitModel
from tests.loopback import found_network, until
from tests.running_nodes import RUN_S, make, model, run_all, run_homes

pytestmark = pytest.mark.long


SLICES = 4


def test_node_that_missed_the_whole_run_ends_near_the_others_in_every_slice(tmp_path, monkeypatch):
    monkeypatch.setattr(build, "_RETAINED_BYTES", 1)  # peers answer for no more steps than they must
    _, homes = found_network(tmp_path, 5, 1, steps=16, recipe={"slices": SLICES})

    async def work():
        *early, late = [make(home) for home in homes]
        first = late.worker.trainer.vector.numpy()
        runs = [asyncio.create_task(driver.run()) for driver in early]
        await until(lambda: all(driver.core.engine.finished for driver in early), "the others have finished")
        [result] = await run_all(late)
        assert result.steps == SLICES
        assert [(await run).steps for run in runs] == [16] * 4
        return first

    first = uvloop.run(work())
    assert len(first) % SLICES, "the last slice overlaps the one before"
    *others, late = [np.array_split(model(home), SLICES) for home in homes]
    for before, one, other in zip(np.array_split(first, SLICES), others[0], late, strict=True):
        assert np.linalg.norm(one - other) < 0.3 * np.linalg.norm(one - before)


def test_crash_in_the_last_pass_loses_no_slice(tmp_path):
    """A single node computes the same model to the last bit, with or without a crash."""
    recipe = {"name": "dsgd", "slices": SLICES}
    _, (home,) = found_network(tmp_path / "whole", 1, steps=12, recipe=recipe)
    uvloop.run(run_homes([home]))
    _, (other,) = found_network(tmp_path / "crashed", 1, steps=12, recipe=recipe)

    async def work():
        driver = make(other)
        handle = driver.core.engine.protocol.handle

        def crashing(event):
            effects = handle(event)
            if any(isinstance(effect, CommitModel) and effect.step == 9 for effect in effects):
                driver._save_last_state = lambda: None
                driver.stop()
            return effects

        driver.core.engine.protocol.handle = crashing
        assert await asyncio.wait_for(driver.run(), RUN_S) is None
        again = make(other)
        assert 9 <= again.core.engine.position.step < 12
        await run_all(again)

    uvloop.run(work())
    assert model(other).tobytes() == model(home).tobytes()
