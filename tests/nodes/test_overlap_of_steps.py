"""Real nodes of `trimmed` train during their exchanges if the link is slow. The tests decide when it is."""

import asyncio
from itertools import cycle

import numpy as np
import pytest
import torch
from safetensors.numpy import load_file

from p2pnode.config.genesis import is_local
from p2pnode.node.runtime import worker
from p2pnode.protocols.steps.pace import Pace
from p2pnode.training.local_step import LocalStep
from p2pnode.training.run_ahead import RunAhead
from tests.loopback import found_network, until
from tests.running_nodes import make, model, run_all, run_homes

pytestmark = pytest.mark.long

RECIPE = {"name": "trimmed", "local_steps": 4}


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
    monkeypatch.setattr(Pace, "is_slow", lambda *_: True)
    monkeypatch.setattr(worker, "is_local", lambda _: False)
    return taken


def test_sites_learn_with_codes_and_certify_one_model(tmp_path, ahead):
    recipe = {"name": "trimmed", "local_steps": 10, "codec": "int4", "patience": 60}
    _, homes = found_network(tmp_path, 5, 1, steps=8, recipe=recipe, scoring={"certify": True})
    ends = asyncio.run(run_homes(homes))
    assert sorted(ahead) == [0] * 5 + [5] * 35
    assert all(end.certified and end.accuracy > 0.7 for end in ends)
    assert len({model(home).tobytes() for home in homes}) == 1


@pytest.mark.parametrize(("slow", "steps"), [([True], [0, 2, 2, 2, 2, 2]), ([True, True, False], [0, 2, 0, 2])])
def test_lone_site_ends_as_without_overlap_even_if_its_link_changes(tmp_path, monkeypatch, ahead, slow, steps):
    saved = []
    for name, answers in (("slow", cycle(slow)), ("fast", cycle([False]))):
        monkeypatch.setattr(Pace, "is_slow", lambda *_, answers=answers: next(answers))
        _, (home,) = found_network(tmp_path / name, 1, recipe=RECIPE)
        asyncio.run(run_homes([home]))
        saved.append(load_file(home.checkpoint))
    assert ahead == steps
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


@pytest.mark.parametrize(
    "options",
    [
        pytest.param({"recipe": RECIPE | {"local_steps": 1}}, id="one local step"),
        pytest.param({"recipe": RECIPE | {"slices": 2}}, id="slices"),
        pytest.param({"recipe": RECIPE | {"name": "dsgd"}}, id="another recipe"),
        pytest.param({"recipe": RECIPE, "training": {"task": "digits", "privacy": 8.0}}, id="privacy"),
        pytest.param({"recipe": RECIPE}, id="one machine"),
    ],
)
def test_slow_link_changes_nothing_with(tmp_path, monkeypatch, ahead, options):
    if options == {"recipe": RECIPE}:
        monkeypatch.setattr(worker, "is_local", is_local)
    _, homes = found_network(tmp_path, 1, **options)
    (end,) = asyncio.run(run_homes(homes))
    assert (ahead, end.failure) == ([], None)
