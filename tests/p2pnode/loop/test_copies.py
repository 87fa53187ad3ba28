import copy

import torch
from torch.optim.swa_utils import AveragedModel

from p2pnode.loop.copies import STALE
from tests.loops import Loop, a_model, homes_for, vector, warnings_of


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
    assert STALE in warnings_of(home)
