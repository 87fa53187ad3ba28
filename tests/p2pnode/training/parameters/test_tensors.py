import random
from contextlib import suppress

import pytest
import torch
from safetensors import safe_open
from safetensors.torch import save_file
from torch import nn

import p2pnode
from p2pnode.config.site.home import load_genesis
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.errors import ConfigError, TrainingError
from p2pnode.export.trained_model import export_from_home
from p2pnode.node.rounds.certified.certificate import verify_model
from p2pnode.training.parameters import weights
from p2pnode.training.parameters.tensors import joined, split
from tests.loops import a_model, homes_for
from tests.raising import raises

pytestmark = [pytest.mark.long, pytest.mark.filterwarnings("ignore")]


class Tagged(torch.Tensor):
    pass


class Wrapper(torch.Tensor):
    @staticmethod
    def __new__(cls, inner):
        return torch.Tensor._make_wrapper_subclass(cls, inner.shape)

    @classmethod
    def __torch_dispatch__(cls, function, types, args=(), kwargs=None):
        return Wrapper(args[0])


DENSE = {
    "complex64": lambda x: torch.complex(x, x + 1),
    "complex128": lambda x: torch.complex(x, x + 1).to(torch.complex128),
    "conjugate": lambda x: torch.complex(x, x + 1).conj(),
    "mask": lambda x: x > 0,
    "empty": lambda x: x[:0],
    "scalar": lambda x: x.sum(),
    "strided_number": lambda x: x.sum(0)[::4],
    "transposed": lambda x: x.T,
    "expanded": lambda x: x.sum(0).expand(3, 4),
    "float8": lambda x: x.to(torch.float8_e4m3fn),
    "subclass": lambda x: x.as_subclass(Tagged),
}
IN_PARTS = {
    "coo": lambda x: x.to_sparse(),
    "uncoalesced": lambda x: torch.sparse_coo_tensor([[1, 0, 1, 3]], x.sum(0), (4,)),
    "no_entries": lambda x: (0 * x).to_sparse(),
    "complex_coo": lambda x: x.to(torch.complex128).to_sparse(),
    "csr": lambda x: x.to_sparse_csr(),
    "csc": lambda x: x.to_sparse_csc(),
    "bsr": lambda x: x.to_sparse_bsr((2, 2)),
    "quantized": lambda x: torch.quantize_per_tensor(x, float(x.max()) / 50, 3, torch.quint8),
    "by_channel": lambda x: torch.quantize_per_channel(x, x.sum(1) / 50 + 0.1, torch.arange(4), 0, torch.qint8),
    "embedding": lambda x: torch.quantize_per_channel(x, x.sum(1) / 50 + 0.1, x[0], 0, torch.quint8),
}
UNSTORABLE = {
    "nested": lambda x: torch.nested.nested_tensor([x[0], x[1, :2]]),
    "jagged": lambda x: torch.nested.nested_tensor([x[0], x[1, :2]], layout=torch.jagged),
    "meta": lambda x: x.to("meta"),
    "wrapper": Wrapper,
    "bits": lambda x: x.view(torch.bits8),
}
HOLDERS = {
    "buffer": nn.Module.register_buffer,
    "frozen": lambda model, name, tensor: setattr(model, name, nn.Parameter(tensor, requires_grad=False)),
    "attribute": setattr,
    "unsaved": lambda model, name, tensor: model.register_buffer(name, tensor, persistent=False),
}


def holding(kinds, holder, seed):
    """Each seed gives other values, and another number of zeros."""
    torch.manual_seed(seed)
    model, values = a_model(), torch.randn(4, 4).relu()
    for name, make in kinds.items():
        HOLDERS[holder](model, name, make(values.clone()))
    return model


def train(model, home, inputs=lambda x: x):
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    with p2pnode.attach(model, optimizer, home.path, evaluate=lambda _: {"loss": -network.round}) as network:
        while not network.finished:
            inputs(model(torch.ones(4, 4))).square().mean().backward()
            optimizer.step()
    assert network.result.certified


def numbers(tensor):
    tensor = tensor.dequantize() if tensor.is_quantized else tensor.to_dense()
    return tensor.to(torch.complex128).tolist()


@pytest.mark.parametrize("holder", ["buffer", "frozen"])
def test_unusual_weights_reach_the_site_and_its_certified_export(tmp_path, holder):
    kinds = DENSE | IN_PARTS
    first, model = holding(kinds, holder, 0), holding(kinds, holder, 1)
    [home] = homes_for(first, tmp_path, rounds=1)
    train(model, home, lambda outputs: model.coo @ (model.csr @ outputs))

    export_from_home(home, out := tmp_path / "model.safetensors")
    assert verify_model(out, load_genesis(home, NodeConfig.load(home.config))).uncovered == []

    loaded = weights.load_weights(holding(kinds, holder, 2), weights.read(out)[0], out)
    for name in kinds:
        assert numbers(getattr(model, name)) == numbers(getattr(loaded, name)) == numbers(getattr(first, name)), name
        assert getattr(model, name).layout == getattr(first, name).layout


@pytest.mark.parametrize("holder", ["attribute", "unsaved"])
def test_outside_the_state_dict_each_site_keeps_its_own_tensors(tmp_path, holder):
    kinds = DENSE | IN_PARTS | UNSTORABLE
    first, model, before = (holding(kinds, holder, seed) for seed in (0, 1, 1))
    [home] = homes_for(first, tmp_path, rounds=1)
    train(model, home)

    for name in DENSE | IN_PARTS:
        assert numbers(getattr(model, name)) == numbers(getattr(before, name)), name
    assert weights.Stored(home.start).keys() == first.state_dict().keys()


@pytest.mark.parametrize("kind", UNSTORABLE)
def test_buffer_that_no_file_can_hold_is_refused_by_name(tmp_path, kind):
    with raises(
        "model.offloaded-weight" if kind == "meta" else "model.unstorable-weight", match=f"model: {kind} "
    ) as refusal:
        p2pnode.attach(holding({kind: UNSTORABLE[kind]}, "buffer", 0), None, tmp_path)
    assert refusal.value.remedy


@pytest.mark.parametrize(
    ("kind", "code"),
    [
        ("complex64", "model.complex-parameter"),
        ("float8", "model.untrainable-dtype"),
        ("coo", "model.parameter-not-dense"),
        ("csr", "model.parameter-not-dense"),
        ("nested", "model.parameter-not-dense"),
    ],
)
def test_trainable_parameter_that_rounds_cannot_exchange_is_refused_by_name(tmp_path, kind, code):
    (model := a_model()).odd = nn.Parameter((DENSE | IN_PARTS | UNSTORABLE)[kind](torch.eye(4)))
    with raises(code, TrainingError, match="parameter odd ") as refusal:
        p2pnode.attach(model, None, tmp_path)
    assert refusal.value.remedy


def test_extra_state_is_loaded_if_it_is_a_tensor_and_else_stays_at_the_site(tmp_path):
    class Stateful(nn.Identity):
        def __init__(self, state):
            super().__init__()
            self.state = state

        def get_extra_state(self):
            return torch.tensor(self.state) if isinstance(self.state, int) else self.state

        def set_extra_state(self, state):
            self.state = int(state)

    first, model = (a_model().extend([Stateful(each), Stateful({"scale": torch.tensor(each)})]) for each in (1, 2))
    for each in (first, model):  # and trainable parameters of odd shapes
        each.empty, each.scalar, each.turned = map(nn.Parameter, (torch.ones(0), torch.ones(()), torch.rand(2, 3).T))
    [home] = homes_for(first, tmp_path, rounds=1)
    train(model, home)
    assert model[3].state == 1
    assert torch.equal(model.turned, first.turned)
    assert model[4].state["scale"] == 2


@pytest.mark.parametrize(
    "change", [{"a:sparse_coo:indices": [[0, 9]]}, {"a:sparse_coo:size": [[4]]}, {"a:sparse_coo:more": [1]}, {"a": [1]}]
)
def test_file_with_invalid_parts_is_rejected(tmp_path, change):
    stored = {"a:sparse_coo:indices": [[0, 3]], "a:sparse_coo:values": [1.0, 2.0], "a:sparse_coo:size": [4]} | change
    save_file(
        {name: torch.tensor(values) for name, values in stored.items()}, tmp_path / "file", {"weights_version": "3"}
    )
    with raises("weights.not-safetensors", match="'a'"):
        weights.read(tmp_path / "file")


@pytest.mark.parametrize(
    ("kind", "change"),
    [
        ("coo", {"size": torch.empty(2**60, 0, dtype=torch.int64)}),
        ("coo", {"indices": torch.tensor([[0.5, 1, 2, 3]] * 2)}),
        ("bsr", {"values": torch.empty(2, 2, 0)}),
        ("csr", {"starts": torch.tensor([0, 2**40, 2, 3, 4]), "size": torch.tensor([4, 2**62])}),
        ("quantized", {"zero": torch.tensor(torch.inf)}),
        ("by_channel", {"axis": torch.tensor(2)}),
        ("by_channel", {"scale": torch.ones(3).double(), "zero": torch.ones(3).long()}),
    ],
)
def test_parts_that_torch_does_not_check_are_rejected(kind, change):
    stored = split({"a": IN_PARTS[kind](torch.eye(4))})
    with pytest.raises(ValueError, match="'a'"):
        joined({name: change.get(name.rpartition(":")[2], part) for name, part in stored.items()})


def damaged(part, draw):
    dtypes = [torch.bool, torch.uint8, torch.int32, torch.uint64, torch.float16, torch.float8_e4m3fn, torch.complex64]
    numbers = part.flatten().clone()
    numbers[draw.randrange(len(numbers) or 1) :][:1] = torch.tensor(draw.choice([-1, 0, 1, 5, 2**40, 2**63 - 1]))
    shape = [draw.choice([0, 1, 2, 4]) for _ in range(draw.randrange(4))]
    shaped = [part.new_zeros(shape), part.new_zeros(2**60, 0), part[None], numbers[:-1]]
    return draw.choice([part.to(draw.choice(dtypes)), numbers.view(part.shape), draw.choice(shaped)])


def test_damaged_parts_are_rejected_or_load_into_any_kind_of_tensor():
    draw, kinds, loaded = random.Random(0), [*IN_PARTS.values(), DENSE["complex128"]], 0
    for _ in range(1500):
        stored = split({"a": draw.choice(kinds)(torch.eye(4))})
        for name in draw.sample(list(stored), min(len(stored), draw.choice([1, 1, 2]))):
            stored[name] = damaged(stored[name], draw)
        try:
            tensors = joined(stored)
        except ValueError:
            continue
        assert weights.tensor_digest(tensors["a"])
        (model := nn.Module()).register_buffer("a", own := draw.choice(kinds)(torch.eye(4)))
        form = own.layout, own.dtype, own.shape
        with suppress(ConfigError):
            weights.load_weights(model, tensors, "file")
            loaded += 1
        assert (own.layout, own.dtype, own.shape) == form
    assert loaded > 50


def test_initial_weights_of_another_layout_are_refused_before_copies_are_searched(tmp_path):
    (first := a_model())[0].weight = nn.Parameter(torch.rand(8, 4).to_sparse(), requires_grad=False)
    [home] = homes_for(first, tmp_path)
    with raises("model.other-layout"):
        train(a_model(), home)


@pytest.mark.parametrize("metadata", [{"task": "a"}, {"weights_version": "2", weights.BASE: "00" * 32}])
def test_only_a_file_with_tensors_in_parts_has_version_3(tmp_path, metadata):
    dense = {"a:complex:values": torch.ones(2)}  # any name is valid in the earlier versions
    for tensors, version in ((dense, metadata.get("weights_version")), ({"a": torch.eye(2).to_sparse()}, "3")):
        weights.write_tensors(path := tmp_path / str(version), tensors, metadata)
        with safe_open(path, "pt") as file:
            assert file.metadata().get("weights_version") == version
        assert weights.read(path, as_stored=True)[0].keys() == tensors.keys()
        assert weights.read_metadata(path) == metadata
