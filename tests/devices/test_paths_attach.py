"""A loop with `attach` trains to the same weights on a GPU as on the CPU, with each of its features."""

import copy
from contextlib import nullcontext, suppress
from dataclasses import dataclass, field

import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, TensorDataset

import p2pnode
from tests.devices.twins import (
    DITHER,
    EVERY_KIND,
    MASKS,
    assert_same,
    assert_trained,
    exported,
    on_each,
    state_of,
    twin_homes,
)
from tests.loops import EXACT


@dataclass
class Path:
    """`network` has the arguments of `twin_homes`, and `options` those of `attach`."""

    network: dict = field(default_factory=dict)
    options: dict = field(default_factory=dict)
    dtype: torch.dtype = torch.float32
    validates: bool = False
    apart: float = 0.0


def batch_for(model, seed):
    weight = next(model.parameters())
    x = torch.randn(16, 4, generator=torch.Generator().manual_seed(seed), device="cpu")
    return x.to(weight), (x.sum(1) > 0.5).long().to(weight.device)


def loss_of(model, seed):
    x, y = batch_for(model, seed)
    return cross_entropy(model(x), y)


PATHS = {
    "plain": Path(),
    "bfloat16": Path(dtype=torch.bfloat16),
    "validation in a round": Path(validates=True),
    "scores": Path(
        {"scoring": {"score_every": 1, "keep_best": True}}, {"evaluate": lambda model: {"loss": loss_of(model, 999)}}
    ),
    # With two local steps, the loop runs exactly one step ahead, whenever the outcome arrives.
    "overlap": Path({"recipe": {"overlap": True, "local_steps": 2}}),
    "masks": Path(MASKS, apart=DITHER),
    "personal layer": Path({"personal": "3"}, {"personal": "3"}),
}


def a_model(path):
    return nn.Sequential(nn.Linear(4, 8, bias=False), nn.BatchNorm1d(8), nn.Tanh(), nn.Linear(8, 2)).to(path.dtype)


def trained(first, homes, path, place, crash_at=None):
    """Returns each member's final weights, and its validation losses."""

    def train(home, member):
        model, losses, step = copy.deepcopy(first).to(place), [], 0
        optimizer = torch.optim.AdamW(model.parameters(), 0.01, foreach=False)
        with p2pnode.attach(model, optimizer, home.path, **path.options) as network:
            while not network.finished:
                if (step := step + 1) == crash_at:
                    raise ZeroDivisionError
                loss_of(model, 100 * member + step).backward()
                optimizer.step()
                optimizer.zero_grad()
                if path.validates and step % 4 == 0:
                    with torch.no_grad():
                        losses.append(loss_of(model.eval(), 999).item())
                    model.train()
        return state_of(model), losses, step

    return on_each(homes, train)


def assert_as_on_the_cpu(folder, path, place, context=nullcontext):
    on_cpu, on_gpu = twin_homes(folder, first := a_model(path), "auto", **path.network)
    expected = trained(first, on_cpu, path, "cpu")
    with context():
        found, files = trained(first, on_gpu, path, place), [exported(home) for home in on_gpu]
    assert_trained(expected[0][0], first)
    assert_same(found, expected, path.apart)
    assert_same(files, [exported(home) for home in on_cpu], path.apart)


@pytest.mark.kinds(*EVERY_KIND)
@pytest.mark.parametrize("name", PATHS)
def test_second_gpu_gives_the_weights_of_the_cpu_and_leaves_the_first_free(tmp_path, second_gpu, counters, name):
    held = counters.held[0]
    assert_as_on_the_cpu(tmp_path, PATHS[name], second_gpu)
    assert counters.peak[0] == held


@pytest.mark.parametrize("name", PATHS)
def test_gpu_as_the_default_device_gives_the_weights_of_the_cpu(tmp_path, gpu, name):
    assert_as_on_the_cpu(tmp_path, PATHS[name], gpu, lambda: gpu)


@pytest.mark.parametrize("name", [name for name in PATHS if name != "masks"])  # its members have other threads
def test_stream_of_the_script_gives_the_weights_of_the_cpu(tmp_path, gpu, name):
    assert_as_on_the_cpu(tmp_path, PATHS[name], gpu, lambda: torch.Stream(gpu))


@pytest.mark.kinds(*EVERY_KIND)
def test_restart_on_a_gpu_gives_the_weights_of_a_restart_on_the_cpu(tmp_path, gpu):
    path, ends = Path(), []
    twins = twin_homes(tmp_path, first := a_model(path), "auto", rounds=4, checkpoint_every=1)
    for homes, place in zip(twins, ("cpu", gpu), strict=True):
        with suppress(ZeroDivisionError):
            trained(first, homes, path, place, crash_at=8)
        ends += trained(first, homes, path, place)
    assert [steps for *_, steps in ends] == [6, 6]
    assert_same(*ends)


class OnTwoGpus(nn.Sequential):
    """Each layer takes its inputs to its own device, as with a `device_map`."""

    def forward(self, x):
        for layer in self:
            x = layer(x.to(next(layer.parameters()).device))
        return x


@pytest.mark.parametrize("name", ["plain", "validation in a round", "scores", "overlap"])
def test_model_on_two_gpus_gives_the_weights_of_the_cpu(tmp_path, gpu, second_gpu, monkeypatch, name):
    def spread(model, place):
        for layer, device in zip(model, (gpu, second_gpu, gpu), strict=True):
            layer.to("cpu" if place == "cpu" else device)
        return model

    path, first = PATHS[name], OnTwoGpus(nn.Linear(4, 8, bias=False), nn.BatchNorm1d(8), nn.Linear(8, 2))
    monkeypatch.setattr(OnTwoGpus, "to", spread)
    on_cpu, on_gpus = twin_homes(tmp_path, first, "auto", **path.network)
    assert_same(trained(first, on_gpus, path, gpu), trained(first, on_cpu, path, "cpu"), path.apart)


@pytest.mark.kinds(*EVERY_KIND)
def test_balanced_loader_of_tensors_on_the_default_gpu_gives_the_weights_of_the_cpu(tmp_path, gpu):
    def train(home, place):
        model = copy.deepcopy(first).to(place)
        data = TensorDataset(*batch_for(model, 0))
        torch.manual_seed(0)
        sampler, loss = p2pnode.balance(data.tensors[1], draws=36)
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        loader = DataLoader(data, 4, sampler=sampler, generator=torch.Generator(place))
        with p2pnode.attach(model, optimizer, home.path, data=data):
            for x, y in loader:
                loss(model(x), y).backward()
                optimizer.step()
                optimizer.zero_grad()
        return state_of(model)

    [on_cpu], [on_gpu] = twin_homes(tmp_path, first := a_model(Path()), "auto", training={"balance": True})
    expected = train(on_cpu, "cpu")
    torch.set_default_device(gpu)
    assert_same(train(on_gpu, gpu), expected)


@pytest.mark.filterwarnings("ignore:PyTorch is not compiled with NCCL")
def test_data_parallel_over_two_gpus_gives_the_weights_of_the_cpu_but_for_rounding(tmp_path, gpu, counters):
    path, first, held = (
        Path(validates=True),
        nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 2)),
        counters.held[1],
    )
    on_cpu, on_gpus = twin_homes(tmp_path, first, "auto", recipe=EXACT)
    [(expected, *of_cpu)] = trained(first, on_cpu, path, "cpu")
    [(found, *of_gpus)] = trained(nn.DataParallel(copy.deepcopy(first)), on_gpus, path, gpu)
    assert counters.peak[1] > held
    assert_same([*found.values(), *of_gpus], [*expected.values(), *of_cpu], 1e-5)
