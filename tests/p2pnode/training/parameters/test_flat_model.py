import pytest
import torch
from torch import nn
from torch.nn import functional
from torch.nn.utils import prune

from p2pnode.errors import ShapeMismatch, TrainingError
from p2pnode.training.parameters.flat_model import FlatModel, copied, unflatten
from tests.raising import raises

CPU = torch.device("cpu")


def network():
    torch.manual_seed(0)
    return nn.Sequential(
        nn.Conv2d(1, 3, 3), nn.GroupNorm(1, 3), nn.Flatten(), nn.Linear(48, 5), nn.LayerNorm(5), nn.Linear(5, 2)
    )


def a_loss(model, seed=1):
    generator = torch.Generator().manual_seed(seed)
    outputs = model.module(torch.randn(4, 1, 6, 6, generator=generator))
    return functional.cross_entropy(outputs, torch.tensor([0, 1, 1, 0]))


def assert_views(model):
    """Every parameter and gradient lies in its vector, in order, without gaps."""
    offset = 0
    for parameter in model.module.parameters():
        for tensor, vector in ((parameter, model.vector), (parameter.grad, model.gradient)):
            assert tensor.untyped_storage().data_ptr() == vector.untyped_storage().data_ptr()
            assert tensor.storage_offset() == offset
            assert tensor.is_contiguous()
        offset += parameter.numel()
    assert offset == len(model.vector) == len(model.gradient)


def test_parameters_and_gradients_are_views_before_and_after_training():
    model = FlatModel(network(), CPU)
    assert_views(model)
    for seed in range(3):
        model.accumulate([a_loss(model, seed)])
        assert_views(model)
    model.module.zero_grad(set_to_none=False)
    assert_views(model)
    assert not model.gradient.any()


def test_vector_has_the_parameters_in_order():
    model, reference = FlatModel(network(), CPU), network()
    assert torch.equal(model.vector, nn.utils.parameters_to_vector(reference.parameters()))
    assert (model.vector.dtype, model.vector.device) == (torch.float32, CPU)
    assert not model.vector.requires_grad


def test_personal_parameters_follow_the_exchanged_ones():
    model, reference = FlatModel(network(), CPU, "3"), network()
    parts = [reference[0], reference[1], reference[4], reference[5], reference[3]]
    ordered = [parameter for part in parts for parameter in part.parameters()]
    assert torch.equal(model.vector, nn.utils.parameters_to_vector(ordered))
    assert torch.equal(model.personal, nn.utils.parameters_to_vector(reference[3].parameters()))
    assert torch.equal(torch.cat([model.exchanged, model.personal]), model.vector)


def test_unsuitable_personal_part_is_refused():
    tied = nn.ModuleDict({name: nn.Linear(4, 4) for name in ("body", "head", "header")})
    tied["head"].weight = tied["body"].weight
    for module, personal, code, named in (
        (tied, "head", "personal.tied-to-exchanged", ""),
        (tied, "he", "personal.none-or-all", "none .* header"),
        (nn.Sequential(nn.Linear(4, 4)), "0", "personal.none-or-all", "all "),
    ):
        with raises(code, match=f"^personal = '{personal}': {named}"):
            FlatModel(module, CPU, personal)
    tied["head"].requires_grad_(False)
    assert len(FlatModel(tied, CPU, "header").exchanged) == 4


def test_tied_parameter_appears_once():
    tied = nn.Sequential(nn.Linear(4, 4, bias=False), nn.Linear(4, 4, bias=False))
    tied[1].weight = tied[0].weight
    assert len(FlatModel(tied, CPU).vector) == 16


def test_load_copies_the_vector_into_the_parameters():
    model = FlatModel(network(), CPU)
    target = torch.zeros_like(model.vector)
    model.load(target)
    target.fill_(9)
    assert not model.vector.any()
    assert not any(parameter.any() for parameter in model.module.parameters())
    assert_views(model)


@pytest.mark.parametrize(
    "change",
    [
        lambda vector: vector[:-1],
        lambda vector: vector[:1],
        lambda vector: vector.unsqueeze(0),
        lambda vector: vector.double(),
    ],
    ids=["short", "broadcastable", "matrix", "float64"],
)
def test_vector_of_wrong_shape_or_dtype_is_rejected(change):
    model = FlatModel(network(), CPU)
    before = model.vector.clone()
    with raises("training.shape-mismatch", ShapeMismatch):
        model.load(change(torch.ones_like(model.vector)))
    assert torch.equal(model.vector, before)


def test_frozen_parameters_are_not_exchanged():
    module = network()
    module[0].requires_grad_(False)
    frozen = module[0].weight.clone()
    model = FlatModel(module, CPU)
    assert len(model.vector) == sum(p.numel() for p in module[1:].parameters())
    model.accumulate([a_loss(model)])
    model.load(model.vector - model.gradient)
    assert torch.equal(module[0].weight, frozen)
    assert module[0].weight.grad is None


@pytest.mark.parametrize("dtype", [torch.float64, torch.bfloat16, torch.float16])
def test_small_steps_accumulate_for_parameters_of_other_dtypes(dtype):
    module = nn.Sequential(nn.Linear(4, 3).to(dtype), nn.Linear(3, 2).to(dtype))
    begun = [parameter.detach().clone() for parameter in module.parameters()]
    model = FlatModel(module, CPU)
    assert (model.vector.dtype, model.gradient.dtype) == (torch.float32, torch.float32)
    for _ in range(2):  # gradients do not accumulate
        model.accumulate([module(torch.ones(5, 4, dtype=dtype)).square().mean()])
    reference = nn.Sequential(nn.Linear(4, 3).to(dtype), nn.Linear(3, 2).to(dtype))
    reference.load_state_dict(dict(zip(reference.state_dict(), begun, strict=True)))
    reference(torch.ones(5, 4, dtype=dtype)).square().mean().backward()
    expected = torch.cat([parameter.grad.reshape(-1).float() for parameter in reference.parameters()])
    assert torch.equal(model.gradient, expected)
    target = model.vector.clone()
    for _ in range(1000):  # each step is below the resolution of bfloat16 and float16
        model.load(model.vector + 1e-5)
    assert torch.allclose(model.vector, target + 1e-2, atol=1e-4)
    for parameter, part in zip(module.parameters(), torch.split(model.vector, [12, 3, 6, 2]), strict=True):
        assert parameter.dtype == dtype
        assert torch.equal(parameter, part.view(parameter.shape).to(dtype))


def test_losses_are_differentiated_one_by_one_and_summed():
    model, held = FlatModel(network(), CPU), []

    def losses():
        for seed in (5, 6):
            held.append(bool(model.gradient.any()))
            yield a_loss(model, seed) / 2

    total = model.accumulate(losses())
    assert held == [False, True]
    assert float(total) == pytest.approx((a_loss(model, 5) + a_loss(model, 6)).item() / 2)
    reference = FlatModel(network(), CPU)
    slopes = torch.autograd.grad((a_loss(reference, 5) + a_loss(reference, 6)) / 2, list(reference.module.parameters()))
    assert torch.allclose(model.gradient, torch.cat([slope.reshape(-1) for slope in slopes]), atol=1e-7)


@pytest.mark.parametrize(
    ("made", "reason"),
    [
        (lambda losses: losses, r"has shape \(4,\)"),
        (lambda losses: (losses.mean(), {"parts": 1}), "is a tuple"),
        (lambda losses: losses.mean().item(), "is a float"),
    ],
)
def test_loss_that_is_no_single_tensor_is_rejected(made, reason):
    model = FlatModel(network(), CPU)
    with pytest.raises(TrainingError, match=f"the loss {reason}. Remedy: "):
        model.accumulate([made(model.module(torch.ones(4, 1, 6, 6)).sum(1))])


def test_loss_may_have_one_dimension():
    model = FlatModel(network(), CPU)
    model.accumulate([a_loss(model).reshape(1)])
    assert model.gradient.any()


@pytest.mark.parametrize(
    ("module", "code", "named"),
    [
        (nn.Linear(2, 2).requires_grad_(False), "training.failed", "no trainable parameter"),
        (nn.LazyLinear(2), "model.lazy-weight", "weight "),
        (nn.Linear(2, 2, dtype=torch.complex64), "model.complex-parameter", "weight .*torch.complex64"),
    ],
)
def test_model_without_trainable_real_parameters_is_rejected(module, code, named):
    with raises(code, TrainingError, match=named):
        FlatModel(module, CPU)


def test_unflatten_gives_parameters_their_own_memory():
    model = FlatModel(network(), CPU)
    model.load(model.vector + 1)
    unflatten(model.module)
    assert torch.equal(nn.utils.parameters_to_vector(model.module.parameters()), model.vector)
    storages = {parameter.untyped_storage().data_ptr() for parameter in model.module.parameters()}
    assert len(storages) == len(list(model.module.parameters()))
    assert all(parameter.grad is None for parameter in model.module.parameters())


def test_copy_of_a_pruned_layer_computes_its_weights_from_its_own_parameters():
    layer = prune.random_unstructured(nn.Linear(4, 3), "weight", 0.5)
    twin = copied(layer)
    with torch.no_grad():
        twin.weight_orig.add_(1)
    twin(torch.ones(4)).sum().backward()
    assert torch.equal(twin.weight, (layer.weight_orig + 1) * layer.weight_mask)
    assert twin.weight_orig.grad is not None
    assert layer.weight_orig.grad is None


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_watching_finds_unused_parameters_and_changes_no_gradient(dtype):
    layers = nn.ModuleList([nn.Embedding(3, 4, sparse=True), nn.Linear(2, 2)]).to(dtype)
    model, rows, found = FlatModel(layers, torch.device("cpu")), torch.zeros(9, dtype=torch.int64), []
    weights = torch.randn(9, 4, generator=torch.Generator().manual_seed(0)).to(dtype)
    for watched in (set(), set(layers.parameters())):
        model.watched = watched
        model.accumulate((layers[0](rows) * weights * part).sum() for part in (1, 3))
        found.append(model.gradient.clone())
    assert model.without_gradient == set(layers[1].parameters())
    assert torch.equal(*found)
