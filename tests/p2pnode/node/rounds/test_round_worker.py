"""Real nodes of consensus with the user's own training."""

import asyncio

import numpy as np
import pytest
from safetensors.numpy import load_file

from p2pnode.node.runtime.build import build_node
from p2pnode.node.runtime.task_setup import describe_task
from tests.loopback import LogBook, found_network
from tests.own_code import modules_as_before  # noqa: F401
from tests.running_nodes import make, run_homes

pytestmark = pytest.mark.long


CODE = """
import torch
from torch import nn
import p2pnode

x = torch.randn(2000, 4, generator=torch.Generator().manual_seed(0))
task = p2pnode.task(
    lambda: nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 2)),
    (x, (x.sum(1) > 0).long()),
    nn.functional.cross_entropy,
    test=(-x, (x.sum(1) < 0).long()),
    name="halves",
    optimizer=lambda module: torch.optim.AdamW(module.parameters(), 0.03),
    personal={personal!r},
)
"""


@pytest.mark.usefixtures("modules_as_before")
@pytest.mark.parametrize(("personal", "privacy"), [("2", None), (None, 4.0)])
def test_own_optimizer_learns_one_model_with_personal_layers_or_privacy(tmp_path, personal, privacy):
    (file := tmp_path / "halves.py").write_text(CODE.format(personal=personal))
    spec = describe_task(f"{file}:task", None, 0, None)
    training = {"task": "halves", "model": spec.model, "privacy": privacy}
    recipe = {"name": "consensus", "local_steps": 5}
    _, homes = found_network(tmp_path, 2, recipe=recipe, training=training, start=spec.start, task=spec.source)
    results = asyncio.run(run_homes(homes))
    assert min(result.accuracy for result in results) > 0.9
    one, other = (load_file(home.checkpoint) for home in homes)
    assert one["model"].tobytes() == other["model"].tobytes()
    restarted = make(homes[0]).worker
    assert np.array_equal(restarted.replica.model.momentum, other["outer_momentum"])
    if personal:
        assert np.array_equal(restarted.trainer.local_state()["personal"], one["personal"])
        assert not np.array_equal(one["personal"], other["personal"])
    else:
        assert 3.9 < restarted.privacy["epsilon"] == results[0].privacy["epsilon"] <= privacy


@pytest.mark.parametrize(("local_steps", "warnings"), [(None, 1), (1, 0)])
def test_hurried_site_warns_once_unless_its_owner_chose_so_few_steps(tmp_path, local_steps, warnings):
    _, (home,) = found_network(tmp_path, 1, steps=8, recipe={"name": "consensus"}, local_steps=local_steps)
    worker = build_node(home, log := LogBook()).worker
    for _ in range(8):
        worker.apply(worker.position, {0: worker.propose(worker.position, lambda: True)})
    assert len(log.of("fewer local steps")) == warnings
