"""`fit` trains to the same weights on a GPU as on the CPU, with each of its features."""

import copy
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


def adamw(module):
    optimizer = torch.optim.AdamW(module.parameters(), 0.01)
    return optimizer, torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)


def recall(outputs, labels):
    return (outputs.argmax(1)[labels == 1] == 1).float().mean()


@dataclass
class Path:
    """`network` has the arguments of `twin_homes`, and `options` those of `fit`."""

    network: dict = field(default_factory=dict)
    options: dict = field(default_factory=dict)
    layer: type = nn.Identity
    dtype: torch.dtype = torch.float32
    apart: float = 0.0


PATHS = {
    "plain": Path(),
    "own optimizer": Path(options={"optimizer": adamw}),
    "BatchNorm": Path(layer=lambda: nn.BatchNorm1d(8)),
    "dropout": Path(layer=nn.Dropout),
    "bfloat16": Path(dtype=torch.bfloat16),
    "micro-batches and clipping": Path({"micro_batches": 3, "training": {"clip": 0.1}}),
    "scores": Path({"scoring": {"score_every": 1, "keep_best": True}}, {"metric": recall}, lambda: nn.BatchNorm1d(8)),
    # The step at which an outcome arrives depends on the threads. With a plain outer step, it changes only rounding.
    "overlap": Path({"recipe": {"overlap": True, "outer_lr": 1.0, **EXACT}}, {"optimizer": adamw}, apart=1e-6),
    "masks": Path(MASKS, apart=DITHER),
    # The noise depends on every bit of the sum. So no layer here is one that vmap computes otherwise on a GPU.
    "privacy": Path({"training": {"privacy": 8.0}}),
    "privacy with dropout": Path({"training": {"privacy": 8.0}}, layer=nn.Dropout),
    "balance": Path({"training": {"balance": True}}),
    "proximal term": Path({"training": {"proximal": 0.1}}),
    "personal layer": Path({"personal": "3"}, {"personal": "3"}),
    "asynchronous models": Path({"nodes": 2, "recipe": {"name": "dsgd"}}),
    "asynchronous gradients": Path({"recipe": {"name": "trimmed", "local_steps": 1}}),
}


def a_model(path):
    return nn.Sequential(nn.Linear(4, 8), path.layer(), nn.Tanh(), nn.Linear(8, 2)).to(path.dtype)


def data_of(member, dtype=torch.float32):
    x = torch.randn(64, 4, generator=torch.Generator().manual_seed(member), device="cpu")
    return TensorDataset(x.to(dtype), (x.sum(1) > 0.5).long())


def fitted(first, homes, path, place="cpu", **options):
    """Returns each member's final weights and its loss. The model is at `place` before the call, and after it."""

    def train(home, member):
        model, data = copy.deepcopy(first).to(place), DataLoader(data_of(member, path.dtype), 16)
        done = p2pnode.fit(
            model, data, cross_entropy, home.path, test=data_of(9, path.dtype), **path.options, **options
        )
        assert {each.device for each in model.state_dict().values()} == {torch.device(place)}
        return state_of(model), done.loss

    return on_each(homes, train)


def assert_as_on_the_cpu(folder, path, device, place, *, default=None):
    on_cpu, on_gpu = twin_homes(folder, first := a_model(path), device, **path.network)
    expected = fitted(first, on_cpu, path)
    torch.set_default_device(default)
    found = fitted(first, on_gpu, path, place)
    files = [exported(home) for home in on_gpu]
    torch.set_default_device(None)
    assert_trained(expected[0][0], first)
    assert_same([state for state, _ in found], [state for state, _ in expected], path.apart)
    assert [loss for _, loss in found] == pytest.approx([loss for _, loss in expected], abs=1e-6 + path.apart)
    assert_same(files, [exported(home) for home in on_cpu], path.apart)


@pytest.mark.kinds(*EVERY_KIND)
@pytest.mark.parametrize("name", PATHS)
def test_second_gpu_gives_the_weights_of_the_cpu_and_leaves_the_first_free(tmp_path, second_gpu, counters, name):
    held = counters.held[:]
    assert_as_on_the_cpu(tmp_path, PATHS[name], second_gpu, "cpu")
    assert counters.peak[0] == held[0]
    assert counters.peak[1] > held[1]


@pytest.mark.parametrize("name", PATHS)
def test_gpu_as_the_default_device_gives_the_weights_of_the_cpu(tmp_path, gpu, name):
    assert_as_on_the_cpu(tmp_path, PATHS[name], "auto", gpu, default=gpu)


@pytest.mark.kinds("cuda", "xpu")
@pytest.mark.parametrize("name", ["plain", "own optimizer", "scores", "overlap"])
def test_two_gpus_give_the_weights_of_two_replicas_on_the_cpu(tmp_path, gpu, second_gpu, counters, name):
    path, held = PATHS[name], counters.held[:]
    on_cpu, on_gpus = twin_homes(tmp_path, first := a_model(path), f"{gpu},{second_gpu}", **path.network)
    on_cpu[0].config.write_text(on_cpu[0].config.read_text().replace('device = "cpu"', 'device = "cpu,cpu"'))
    [(expected, _)], [(found, _)] = fitted(first, on_cpu, path), fitted(first, on_gpus, path)
    assert_trained(expected, first)
    assert_same(found, expected, path.apart)
    assert all(peak > before for peak, before in zip(counters.peak, held, strict=True))


@pytest.mark.kinds(*EVERY_KIND)
@pytest.mark.parametrize("name", ["plain", "own optimizer", "bfloat16", "privacy"])
def test_restart_on_a_gpu_gives_the_weights_of_a_restart_on_the_cpu(tmp_path, gpu, name):
    def crash(step):
        if step.step == 2:
            raise ZeroDivisionError

    path, ends = PATHS[name], []
    twins = twin_homes(tmp_path, first := a_model(path), gpu, rounds=4, checkpoint_every=1, **path.network)
    for homes, place in zip(twins, ("cpu", gpu), strict=True):
        with pytest.raises(ZeroDivisionError):
            fitted(first, homes, path, place, on_step=crash)
        steps = []
        [(state, _)] = fitted(first, homes, path, place, on_step=steps.append)
        assert steps[0].step > 1
        ends.append(state)
    assert_same(*ends, path.apart)
