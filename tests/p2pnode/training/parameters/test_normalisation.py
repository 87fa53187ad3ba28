import pytest
import torch
from torch import nn
from torch.nn import functional

from p2pnode.training.parameters.flat_model import FlatModel
from p2pnode.training.parameters.normalisation import (
    norm_layers,
    recomputed_norm_stats,
    running_statistics,
    unlike_statistics,
)
from p2pnode.training.parameters.weights import fingerprint

CPU = torch.device("cpu")


def test_running_statistics_are_the_mean_over_the_batches():
    torch.manual_seed(3)
    module = nn.Sequential(nn.Conv2d(1, 3, 3), nn.Sequential(nn.ReLU(), nn.BatchNorm2d(3, momentum=0.2)))
    model = FlatModel(module, CPU)
    assert len(model.vector) == sum(parameter.numel() for parameter in module.parameters())
    batches = torch.randn(4, 8, 1, 6, 6)
    module(batches[0] + 100)  # earlier batches do not count
    with recomputed_norm_stats(model.norm_layers):
        for batch in batches:
            module(batch)
    seen = torch.stack([functional.relu(module[0](batch)) for batch in batches])
    layer = module[1][1]
    assert torch.allclose(layer.running_mean, seen.mean((0, 1, 3, 4)), atol=1e-5)
    assert torch.allclose(layer.running_var, seen.var((1, 3, 4)).mean(0), atol=1e-5)
    assert layer.momentum == 0.2
    assert list(norm_layers(module)) == ["1.1"]


class WithTrain(nn.Sequential):
    def train(self, mode=True):
        super().train(mode)
        self[0].eval()
        return self


class WithForward(nn.Sequential):
    def forward(self, x):
        self[0].eval()
        return super().forward(x)


def in_evaluation_mode(norm):
    module = nn.Sequential(norm, nn.BatchNorm1d(3), nn.Linear(3, 2))
    norm.eval()
    return module


KEPT = {
    "by train": lambda norm: WithTrain(norm, nn.BatchNorm1d(3), nn.Linear(3, 2)),
    "by forward": lambda norm: WithForward(norm, nn.BatchNorm1d(3), nn.Linear(3, 2)),
    "by the constructor": in_evaluation_mode,
}


@pytest.mark.parametrize("keep", KEPT.values(), ids=KEPT)
def test_layer_kept_in_evaluation_mode_keeps_its_statistics(keep):
    norm = nn.BatchNorm1d(3)
    norm.running_mean.fill_(8.0)
    norm.running_var.fill_(25.0)
    model = FlatModel(keep(norm), CPU)
    model.module.eval()
    batches = 8 + 5 * torch.randn(20, 32, 3)
    model.train()
    with recomputed_norm_stats(model.norm_layers):
        for batch in batches:
            model.module(batch)
    assert (norm.running_mean == 8).all()
    assert (norm.running_var == 25).all()
    assert torch.allclose(model.module[1].running_mean, ((batches - 8) / 5).mean((0, 1)), atol=1e-5)
    assert model.module[1].training


def test_kept_statistics_are_a_part_of_the_fingerprint():
    def module(mean):
        torch.manual_seed(0)
        norm = nn.BatchNorm1d(3)
        norm.running_mean.fill_(mean)
        return in_evaluation_mode(norm)

    assert list(norm_layers(module(1))) == ["1"]
    assert fingerprint(module(1)) == fingerprint(module(1)) != fingerprint(module(2))


def test_instance_norm_gets_running_statistics():
    norm = nn.InstanceNorm1d(3, track_running_stats=True)
    batches = 8 + 5 * torch.randn(4, 16, 3, 50)
    with recomputed_norm_stats([norm]):
        for batch in batches:
            norm(batch)
    assert torch.allclose(norm.running_mean, batches.mean((0, 1, 3)), atol=1e-4)
    assert torch.allclose(norm.running_var, batches.var(3).mean((0, 1)), atol=1e-3)


def test_layer_without_channels_is_not_blamed_for_unlike_statistics():
    module = nn.Sequential(nn.BatchNorm1d(0), nn.BatchNorm1d(2))
    own = running_statistics(layers := list(module))
    assert unlike_statistics(module, layers, own, own + 3) == unlike_statistics(module, layers[1:], own, own + 3)
