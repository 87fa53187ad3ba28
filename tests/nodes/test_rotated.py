"""Real nodes, scripts and attackers find the basis of the rotated trimmed mean in their models."""

import pytest
import torch
import uvloop
from torch import nn
from torch.nn.utils import prune

from p2pnode.aggregation.registry import ROTATED
from p2pnode.testbed.attacks.aiming import scopes
from p2pnode.testbed.attacks.byzantine_node import byzantine
from p2pnode.training import local_step
from tests.loopback import found_network
from tests.loops import Loop, homes_for, results, started
from tests.nodes.test_rounds import run_beside
from tests.running_nodes import make


class Words(nn.Module):
    def __init__(self):
        super().__init__()
        self.words, self.frozen = nn.Embedding(30, 8, padding_idx=0), nn.Linear(8, 80).requires_grad_(False)
        with torch.no_grad():
            self.head = prune.l1_unstructured(nn.Linear(80, 1), "weight", 0.5)

    def forward(self, x):
        return self.head(self.frozen(self.words((10 * x).long().clamp(0, 29)).mean(1)))


@pytest.mark.long
def test_scripts_keep_a_padding_row_a_frozen_layer_and_pruned_weights(tmp_path):
    model = Words()
    homes = homes_for(model, tmp_path, 5, 1, name="trimmed", rule=ROTATED, wait_s=30)
    loops = [Loop(model, seed) for seed in range(5)]
    results(started(loop.run, home) for loop, home in zip(loops, homes, strict=True))
    for loop in loops:
        assert (loop.model.words.weight != model.words.weight).any(1).tolist() == [False] + [True] * 29
        assert torch.equal(loop.model.frozen.weight, model.frozen.weight)
        assert torch.equal(loop.model.head.weight == 0, model.head.weight == 0)


def test_nodes_and_their_attacker_have_one_basis(tmp_path, monkeypatch):
    _, (*homes, last) = found_network(
        tmp_path, 5, 1, steps=4, recipe={"rule": ROTATED, "patience": 30}, start_wait_s=30
    )
    used, aimed_at, aggregate, attack = set(), set(), local_step.aggregate_with_info, scopes.in_basis
    monkeypatch.setattr(local_step, "aggregate_with_info", lambda *a, **k: used.add(k["basis"]) or aggregate(*a, **k))
    monkeypatch.setattr(scopes, "in_basis", lambda one, known: aimed_at.add(known.basis) or attack(one, known))

    async def work():
        await run_beside([make(last, byzantine(last, ["rotated=fang"], ["node4"]).tamper)], [*map(make, homes)])

    uvloop.run(work())
    assert used == aimed_at
    assert [len(basis.sizes) > 1 for basis in used] == [True]
