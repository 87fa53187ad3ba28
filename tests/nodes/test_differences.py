"""Real nodes of `trimmed` send differences, and no aggregate that their peers have."""

import numpy as np
import pytest
import uvloop

from p2pnode.node.steps import delivery
from tests.loopback import found_network
from tests.running_nodes import make, model, run_all, run_homes

STEPS, MODEL_BYTES = 6, 4 * 4810


def homes_of(folder, **recipe):
    return found_network(folder, 5, 1, steps=STEPS, recipe={"patience": 30, **recipe}, start_wait_s=30)[1]


def models_sent(node, peer):
    return node.mesh.traffic(peer)["bulk_sent"] / MODEL_BYTES


def test_four_bits_give_nearly_the_model_of_float32(tmp_path):
    short, whole = homes_of(tmp_path / "short", codec="int4"), homes_of(tmp_path / "whole")
    nodes = [*map(make, short)]
    first = nodes[0].worker.exchanged_model.copy()
    uvloop.run(run_all(*nodes))
    uvloop.run(run_homes(whole))
    assert 0 < np.linalg.norm(model(short[0]) - model(whole[0])) < 0.05 * np.linalg.norm(model(whole[0]) - first)
    assert models_sent(nodes[0], 1) < 1 + (STEPS - 1) * 5 / 32


@pytest.mark.long
def test_equal_aggregates_do_not_travel(tmp_path, monkeypatch):
    monkeypatch.setattr(delivery, "PUSHED_BYTES_MAX", 0)
    nodes = [*map(make, homes_of(tmp_path, sub_rounds=2))]
    uvloop.run(run_all(*nodes))
    assert models_sent(nodes[0], 4) / STEPS == pytest.approx(1, abs=0.01)
