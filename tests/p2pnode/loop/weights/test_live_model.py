import copy

import pytest
import torch
from torch import nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper

from p2pnode.errors import NonFinite
from p2pnode.loop.weights.live_model import LiveModel
from p2pnode.training.parameters import weights
from p2pnode.training.parameters.flat_model import FlatModel
from tests.loops import Loop, homes_for
from tests.raising import raises


@pytest.fixture
def module(monkeypatch):
    monkeypatch.setattr("p2pnode.training.parameters.transfers.CHUNK", 7)
    layers = nn.Sequential(nn.Conv2d(3, 4, 2), nn.Linear(3, 5).bfloat16(), nn.Linear(3, 5).bfloat16(), nn.Linear(2, 2))
    layers[2].weight, layers.scale = layers[1].weight, nn.Parameter(torch.tensor(2.0))
    layers[3].bias.requires_grad = False
    return layers.to(memory_format=torch.channels_last)


def test_layout_is_that_of_the_built_in_trainer_and_no_tensor_moves(module):
    flat, live = FlatModel(copy.deepcopy(module), torch.device("cpu")), LiveModel(module)
    places = [(each.data_ptr(), each.stride()) for each in module.parameters()]
    assert torch.equal(live.read(), flat.exchanged)
    flat.load(values := torch.randn(live.length))
    live.write(values)
    assert all(map(torch.equal, module.parameters(), flat.module.parameters()))
    assert places == [(each.data_ptr(), each.stride()) for each in module.parameters()]


def test_rounding_to_the_models_dtype_is_no_update(module):
    live = LiveModel(module)
    base, into = torch.randn(live.length), torch.zeros(live.length)
    live.write(base)
    module.scale.data += 1
    live.add_difference(base, into, 0)
    assert into[0] == pytest.approx(1)
    assert not into[1:].any()


def test_infinite_parameter_leaves_the_residual_unchanged(module):
    live = LiveModel(module)
    module[3].weight.data[1, 1], into = torch.inf, torch.zeros(live.length)
    with pytest.raises(NonFinite):
        live.add_difference(torch.ones(live.length), into, 0)
    assert not into.any()


@pytest.mark.parametrize(
    ("layer", "code", "named"),
    [
        (nn.Linear(2, 2, device="meta"), "model.offloaded-weight", "1.weight"),
        (nn.LazyBatchNorm1d(affine=False), "model.lazy-weight", None),
    ],
)
def test_weights_without_values_are_refused(layer, code, named):
    with raises(code, match=named):
        LiveModel(nn.Sequential(nn.Linear(2, 2), layer))


def normed(wrap):
    model = nn.Sequential(nn.Linear(4, 2), wrap(nn.BatchNorm1d(2)), nn.Linear(2, 1))
    for parameter in model.parameters():
        nn.init.constant_(parameter, 0.5)
    return model


def test_activation_checkpointing_is_a_sites_own_affair():
    assert weights.fingerprint(normed(checkpoint_wrapper), "1.bias") == weights.fingerprint(normed(copy.copy), "1.bias")


@pytest.mark.long
def test_genesis_of_an_earlier_release_still_takes_its_checkpointed_model(tmp_path):
    of_e53cc0b = {
        "parameters": 17,
        "layout": "d0315437dba82ab1722fd1a2c5d517341317f2ef816bb1f65de6d0707e4376e9",
        "start": "9e958a90239800e772a2ad968190d4623a26dd893c4f50e1f2dbd3cc0b33fcb0",
    }
    model = normed(checkpoint_wrapper)
    [home] = homes_for(model, tmp_path, training={"model": of_e53cc0b})
    assert Loop(model).run(home).result.certified
