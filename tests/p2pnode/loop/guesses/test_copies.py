import copy
from contextlib import closing

import pytest
import torch
from torch.optim.swa_utils import AveragedModel

import p2pnode
from p2pnode.loop.distributed.ranks import Ranks
from p2pnode.loop.guesses import copies
from p2pnode.loop.site import Backend
from tests.loops import Loop, a_model, codes_of, homes_for, notes_of, vector, warnings_of
from tests.raising import raises

pytestmark = pytest.mark.long


def test_copies_of_a_fresh_model_begin_with_the_networks_weights(tmp_path):
    first, loop, other = a_model(), Loop(a_model()), a_model()
    for model in (first, loop.model):
        torch.nn.init.xavier_normal_(model[0].weight)
    [home] = homes_for(first, tmp_path)
    average, precise = AveragedModel(loop.model), copy.deepcopy(loop.model).double().requires_grad_(False)
    shadows, unrelated = [each.detach().clone() for each in loop.model[0].parameters()], vector(other)
    loop.run(home)
    assert torch.equal(vector(average), vector(first))
    assert torch.equal(vector(precise).float(), vector(first))
    assert all(map(torch.equal, shadows, first[0].parameters()))
    assert torch.equal(vector(other), unrelated)
    assert warnings_of(home) == []
    assert ["took the network's weights too" in note for note in notes_of(home)] == [True]


def test_zeros_are_no_copy(tmp_path):
    [home] = homes_for(a_model(), tmp_path)
    loop, zeros = Loop(a_model()), torch.zeros(8)
    loop.model[0].bias.data.zero_()
    loop.run(home)
    assert not zeros.any()


def test_teacher_keeps_its_trained_weights(tmp_path):
    loop = Loop(a_model())
    [home] = homes_for(loop.model, tmp_path)
    teacher, trained = copy.deepcopy(loop.train(20).model), loop.vector
    loop.run(home)
    assert torch.equal(vector(teacher), trained)
    assert "attach.stale-copy" in codes_of(home)


def enter(model, home, **options):
    with pytest.raises(InterruptedError), p2pnode.attach(model, None, home.path, **options):
        raise InterruptedError


def test_second_model_from_the_same_seed_keeps_its_weights(tmp_path):
    [home], model, twin = homes_for(a_model(), tmp_path), *(torch.manual_seed(7) and a_model() for _ in range(2))
    (target := a_model()).load_state_dict(model.state_dict())
    before = vector(twin)
    enter(model, home)
    assert torch.equal(vector(twin), before)
    assert torch.equal(vector(target), vector(model))
    assert codes_of(home) == ["attach.stale-copy"]


def test_named_copies_follow_and_no_others(tmp_path):
    [home], model = homes_for(first := a_model(), tmp_path), a_model()
    other, unnamed, shadows = a_model(), copy.deepcopy(model), [each.detach() * 0 for each in model.parameters()]
    enter(model, home, copies=[other, shadows])
    assert torch.equal(vector(other), vector(first))
    assert all(map(torch.equal, shadows, first.parameters()))
    assert not torch.equal(vector(unnamed), vector(first))
    assert warnings_of(home) == notes_of(home) == []
    with raises("attach.copy-of-other-shape", match="copies: .*Linear"):
        enter(model, home, copies=[model[0]])


def by_inference_mode(model):
    with torch.inference_mode():
        return list(copy.deepcopy(model).parameters())


def by_data(model):
    teacher = a_model().requires_grad_(False)
    for own, other in zip(teacher.parameters(), model.parameters(), strict=True):
        own.data.copy_(other.data)
    return list(teacher.parameters())


def by_clones(model):
    return [each.detach().clone() for each in model.parameters()]


@pytest.mark.parametrize("copied", [by_inference_mode, by_data, by_clones])
def test_copy_follows_with_all_its_tensors_however_it_was_made(tmp_path, copied):
    [home], model = homes_for(first := a_model(), tmp_path), a_model()
    tensors = copied(model)
    enter(model, home)
    assert all(map(torch.equal, tensors, first.parameters()))


def test_named_copy_takes_the_networks_buffers(tmp_path):
    first, model = a_model(), a_model()
    for each in (first, model):
        each.register_buffer("frequencies", torch.randn(4))
    enter(model, homes_for(first, tmp_path)[0], copies=[average := copy.deepcopy(model)])
    assert torch.equal(average.frequencies, first.frequencies)


def test_copy_that_only_torch_holds_may_vanish_while_the_node_starts(tmp_path, capfd):
    [home], model = homes_for(a_model(), tmp_path), a_model()
    views = [parameter.detach().clone().view(-1) for parameter in model.parameters()]  # each holds its base
    with closing(Ranks()) as ranks, copies.following(model, None, home, Backend(), ranks):
        views.clear()
    assert "Deallocating Tensor" not in capfd.readouterr().err


def test_copy_in_float8_follows(tmp_path):
    first, loop = a_model(), Loop(a_model())
    small = loop.model[0].weight.detach().to(torch.float8_e4m3fn)
    loop.run(homes_for(first, tmp_path, rounds=1)[0])
    assert torch.equal(small, first[0].weight.to(small.dtype))


def outdated_view():
    with torch.no_grad():
        view = (weight := torch.randn(32, requires_grad=True)).view(8, 4)
        weight.add_(1)
    return view


def without_memory():
    (tensor := torch.randn(8, 4)).untyped_storage().resize_(0)  # as FSDP 1 frees one
    return tensor


@pytest.mark.parametrize("make", [outdated_view, without_memory, lambda: torch._efficientzerotensor(8, 4)])
def test_tensor_that_cannot_be_read_does_not_end_the_search(tmp_path, make):
    [home], model = homes_for(first := a_model(), tmp_path), a_model()
    held, tensors = [make()], by_clones(model)
    try:
        enter(model, home)
    finally:
        held.clear()
    assert all(map(torch.equal, tensors, first.parameters()))
