"""Real nodes of `trimmed` train during their exchanges with `--overlap`, and only then."""

import asyncio

import numpy as np
import pytest
import torch
from safetensors.numpy import load_file

from p2pnode.config.settings.declaration import Facts
from p2pnode.config.settings.table import choose, require_compatible
from p2pnode.training.local_step import LocalStep
from p2pnode.training.run_ahead import RunAhead
from tests.loopback import found_network, until
from tests.raising import raises
from tests.running_nodes import make, model, run_all, run_homes

pytestmark = pytest.mark.long

RECIPE = {"name": "trimmed", "local_steps": 4, "overlap": True}


@pytest.fixture
def ahead(monkeypatch):
    """Makes each exchange outlast the steps that run ahead. It lists how many of them each later step has taken."""
    taken, resume, mix = [], RunAhead.resume, LocalStep.mix

    def late_mix(local, *given):
        running = getattr(getattr(local.trainer, "_learner", None), "_ahead", None)
        if running is not None and running._running is not None:
            running._running.result()
        return mix(local, *given)

    monkeypatch.setattr(RunAhead, "resume", lambda *given: taken.append(steps := resume(*given)) or steps)
    monkeypatch.setattr(LocalStep, "mix", late_mix)
    return taken


def test_sites_learn_with_codes_and_certify_one_model(tmp_path, ahead):
    recipe = RECIPE | {"local_steps": 10, "codec": "int4", "patience": 60}
    _, homes = found_network(tmp_path, 5, 1, steps=8, recipe=recipe, scoring={"certify": True})
    ends = asyncio.run(run_homes(homes))
    assert sorted(ahead) == [0] * 5 + [5] * 35
    assert all(end.certified and end.accuracy > 0.7 for end in ends)
    assert len({model(home).tobytes() for home in homes}) == 1


def test_lone_site_ends_as_without_overlap(tmp_path, ahead):
    saved = []
    for overlap in (True, False):
        _, (home,) = found_network(tmp_path / str(overlap), 1, recipe=RECIPE | {"overlap": overlap})
        asyncio.run(run_homes([home]))
        saved.append(load_file(home.checkpoint))
    assert ahead == [0, 2, 2, 2, 2, 2]
    assert saved[0].keys() == saved[1].keys()
    for name in ("model", "momentum"):
        np.testing.assert_allclose(saved[0][name], saved[1][name], atol=1e-5)


def test_site_that_stops_while_ahead_saves_its_last_adopted_model_and_resumes(tmp_path, ahead):
    _, homes = found_network(tmp_path, 2, steps=3, recipe=RECIPE)

    async def stop_during_the_first_exchange():
        node = make(homes[0])
        start, running = node.worker.trainer.vector, asyncio.ensure_future(run_all(node))
        await until(lambda: node.status()["gradients"] == 6)
        node.stop()
        await running
        assert torch.equal(node.worker.trainer.vector, start)
        assert np.array_equal(model(homes[0]), start)

    asyncio.run(stop_during_the_first_exchange())
    assert [end.aggregated for end in asyncio.run(run_homes(homes))] == [{"node0": 3, "node1": 3}] * 2


@pytest.mark.parametrize(("others", "code"), [({"privacy": 8.0}, "privacy"), ({"facts": Facts(loop=True)}, "loop")])
def test_only_consensus_overlaps_with(others, code):
    chosen = choose(local_steps=4, overlap=True) | others
    require_compatible(chosen | {"recipe": "consensus"})
    with raises(f"conflict.overlap.{code}"):
        require_compatible(chosen | {"recipe": "trimmed"})
