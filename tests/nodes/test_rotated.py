"""Real nodes, scripts and attackers find the basis of the rotated trimmed mean in their models."""

import pytest
import torch
import uvloop
from safetensors.torch import load_file
from torch import nn
from torch.nn.utils import prune

import p2pnode
from p2pnode.aggregation.registry import ROTATED
from p2pnode.testbed.attacks.aiming import scopes
from p2pnode.testbed.attacks.byzantine_node import byzantine
from p2pnode.training import local_step
from tests.loopback import found_network
from tests.loops import Loop, homes_for, results, started
from tests.nodes.test_rounds import run_beside
from tests.own_code import found_own
from tests.running_nodes import make


class Words(nn.Module):
    def __init__(self):
        super().__init__()
        self.words, self.frozen = nn.Embedding(30, 8, padding_idx=0), nn.Linear(8, 80).requires_grad_(False)
        self.masked, self.zeroed, self.clamped = (nn.Linear(8, 8) for _ in range(3))
        with torch.no_grad():
            self.masked.weight.triu_()
            self.head = prune.l1_unstructured(nn.Linear(80, 1), "weight", 0.5)

    def forward(self, x):
        x = self.words((10 * x).long().clamp(0, 29)).mean(1)
        return self.head(self.frozen(self.masked(x) + self.zeroed(x) + self.clamped(x)))


def constraining(model):
    def before(*_):
        model.masked.weight.grad.triu_()

    def after(*_):
        model.zeroed.weight.data.triu_()
        model.clamped.weight.data.mul_(1.1).clamp_(-0.125, 0.125)  # Many weights must reach the bound.

    optimizer = torch.optim.SGD([one for one in model.parameters() if one.requires_grad], 0.05)
    optimizer.register_step_pre_hook(before)
    optimizer.register_step_post_hook(after)
    return optimizer


FEATURES = torch.randn(400, 4, generator=torch.Generator().manual_seed(0))
task = p2pnode.task(
    Words, (FEATURES, FEATURES[:, :1]), nn.functional.mse_loss, metric=lambda *_: 0.0, optimizer=constraining
)


@pytest.mark.long
@pytest.mark.parametrize("codec", [None, "int4"])
def test_attacked_task_keeps_its_exact_values(tmp_path, codec):
    recipe = {"rule": ROTATED, "patience": 30, "codec": codec}
    _, (*homes, last) = found_own(tmp_path, 5, f"{__name__}:task", f=1, recipe=recipe, start_wait_s=30)

    async def work():
        nodes = [*map(make, homes)]
        await run_beside([make(last, byzantine(last, ["rotated=fang"], ["node4"]).tamper)], nodes)
        return [node.worker.trainer.module for node in nodes]

    start, kept = load_file(last.start), torch.ones(8, 8).triu() == 1
    for model in uvloop.run(work()):
        assert torch.equal(model.masked.weight != start["masked.weight"], kept)
        assert torch.equal(model.zeroed.weight != 0, kept)
        assert model.clamped.weight.abs().max() == 0.125
        assert not model.words.weight[0].any()
        assert torch.equal(model.frozen.weight, start["frozen.weight"])
        assert torch.equal(model.head.weight == 0, start["head.weight_mask"] == 0)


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
