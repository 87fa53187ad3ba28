import numpy as np
import pytest
import torch
from safetensors.torch import load_file
from torch import nn

from p2pnode.training.parameters import weights
from p2pnode.training.parameters.weights import fingerprint, load_weights, read, to_safetensors, write
from tests.raising import raises


class Net(nn.Module):
    """Has tied, frozen and bfloat16 weights, BatchNorm and a constant."""

    def __init__(self, width=4, seed=0):
        super().__init__()
        torch.manual_seed(seed)
        self.embed, self.head = nn.Embedding(5, width), nn.Linear(width, 5, bias=False)
        self.head.weight = self.embed.weight
        self.norm, self.frozen = nn.BatchNorm1d(width), nn.Linear(width, width).requires_grad_(False)
        self.short = nn.Linear(width, 2, dtype=torch.bfloat16)
        self.register_buffer("table", torch.ones(3))


def change(edit):
    module = Net()
    with torch.no_grad():
        edit(module)
    return fingerprint(module)


def untie(module):
    module.head.weight = nn.Parameter(module.embed.weight.clone())


def test_fingerprint_counts_exchanged_parameters():
    assert fingerprint(Net()).parameters == 20 + 8 + 10


@pytest.mark.parametrize(
    "edit",
    [
        lambda module: module.embed.weight[0].add_(1e-3),
        lambda module: module.frozen.bias.add_(1),
        lambda module: module.short.bias.add_(1),
        lambda module: module.table.add_(1),
    ],
    ids=["trained", "frozen", "rounded", "constant"],
)
def test_changed_values_change_only_the_start_digest(edit):
    mine, other = fingerprint(Net()), change(edit)
    assert mine.layout == other.layout
    assert mine.start != other.start


@pytest.mark.parametrize(
    "edit",
    [
        untie,
        lambda module: module.frozen.requires_grad_(True),
        lambda module: module.short.float(),
        lambda module: setattr(module, "other", module.frozen),
        lambda module: setattr(module, "table", torch.ones(1, 3)),
    ],
    ids=["untied", "unfrozen", "dtype", "name", "shape"],
)
def test_changed_model_changes_the_layout_digest(edit):
    assert fingerprint(Net()).layout != change(edit).layout


def test_fingerprint_ignores_running_statistics():
    assert change(lambda module: module.norm.running_mean.add_(5)) == fingerprint(Net())


def test_written_weights_load_with_plain_torch(tmp_path):
    module = Net(seed=1)
    write(tmp_path / "w.safetensors", module, {"task": "net"})
    other = Net(seed=2)
    other.load_state_dict(load_file(tmp_path / "w.safetensors"), strict=True)
    assert fingerprint(other) == fingerprint(module)
    tensors, about = read(tmp_path / "w.safetensors")
    assert about == {"format": "pt", "task": "net"}
    assert fingerprint(load_weights(Net(seed=3), tensors, "w")) == fingerprint(module)


def test_weights_of_a_parallel_model_load():
    given = nn.DataParallel(Net(seed=1)).state_dict()
    assert fingerprint(load_weights(Net(seed=2), given, "w")) == fingerprint(Net(seed=1))


def test_loading_converts_dtypes_and_accepts_any_name_of_tied_weights(tmp_path):
    module, given = Net(seed=2), {name: tensor.clone() for name, tensor in Net(seed=1).state_dict().items()}
    del given["head.weight"]
    del given["norm.running_mean"]
    given["short.weight"] = given["short.weight"].float()
    assert fingerprint(load_weights(module, given, "w")) == fingerprint(Net(seed=1))
    assert module.head.weight is module.embed.weight


@pytest.mark.parametrize(
    ("edit", "reason"),
    [
        (lambda given: given.pop("table"), "w: missing table"),
        (lambda given: given.update(more=torch.ones(1), most=torch.ones(1)), "w: not in the model: more and 1 more"),
        (lambda given: given.update(table=torch.ones(4)), "w: of another shape: table"),
    ],
)
def test_weights_of_another_model_change_nothing(edit, reason):
    module, given = Net(seed=2), dict(Net(seed=1).state_dict())
    edit(given)
    with raises("weights.do-not-fit", match=reason):
        load_weights(module, given, "w")
    assert fingerprint(module) == fingerprint(Net(seed=2))


def test_invalid_weights_file_is_rejected(tmp_path):
    (tmp_path / "w").write_bytes(b"no weights")
    for name, code, named in (
        ("w", "weights.not-safetensors", None),
        ("none", "weights.unreadable", "No such file"),
        (".", "weights.unreadable", "Is a directory"),
    ):
        with raises(code, match=named) as refusal:
            read(tmp_path / name)
        assert refusal.value.remedy
    (tmp_path / "w").write_bytes(to_safetensors(nn.Linear(1, 1), {})[:-1])
    with raises("weights.not-safetensors"):
        weights.read(tmp_path / "w")


class Projection(nn.Module):
    """Has random constants that its state_dict lacks."""

    def __init__(self, seed):
        super().__init__()
        torch.manual_seed(seed)
        self.inner = nn.Linear(2, 2)
        self.inner.register_buffer("phase", torch.randn(2), persistent=False)
        self.plain, self.array = torch.randn(3), np.random.default_rng(seed).random(4)


def test_initial_weights_of_an_earlier_release_set_constants_that_the_state_dict_lacks(tmp_path):
    first, second = Projection(1), Projection(2)
    outside = {"inner.phase": first.inner.phase, ".plain": first.plain, ".array": torch.from_numpy(first.array)}
    stored = first.state_dict() | {f"not in the state_dict: {name}": each for name, each in outside.items()}
    weights.write_tensors(tmp_path / "start", stored, {})
    load_weights(second, read(tmp_path / "start")[0], "start")
    assert weights.unsaved_names(stored) == ["inner.phase", "plain", "array"]
    assert torch.equal(second.inner.phase, first.inner.phase)
    assert torch.equal(second.plain, first.plain)
    assert np.array_equal(second.array, first.array)
    write(tmp_path / "exported", first, {})
    assert load_file(tmp_path / "exported").keys() == first.state_dict().keys()


def test_name_of_a_non_persistent_buffer_that_its_layer_lacks_is_ignored():
    """Under cpu_ram_efficient_loading, accelerate 1.10 leaves such names at the outer layers."""
    module = nn.Sequential(nn.Linear(2, 2))
    module[0].register_buffer("scale", torch.ones(2), persistent=False)
    module._non_persistent_buffers_set.add("0.scale")
    assert [found[:2] for found in weights.outside(module)] == [("0", "scale")]
