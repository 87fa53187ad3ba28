import pytest
import torch
from torch import nn

from tests.loops import Loop, a_model, codes_of, homes_for
from tests.raising import raises


def train(loop, head, steps=12):
    unrelated, of_head = Loop(a_model()), torch.optim.Adam(head.parameters())
    for _ in range(steps):
        head(loop.model[:3](torch.randn(4, 4))).square().mean().backward()
        of_head.step()
        loop.optimizer.step()
        unrelated.train()


@pytest.mark.parametrize("steps", [2, 12])
def test_parameters_that_learn_with_the_model_but_outside_it_are_refused(tmp_path, steps):
    loop, head = Loop(a_model()), nn.PReLU()
    [home] = homes_for(loop.model, tmp_path)
    with raises("optimizer.parameters-outside-model", match=r"^test_outsiders.py:13: Adam trains"), loop.attach(home):
        train(loop, head, steps)
    assert not home.model.exists()
    assert not any(each._post_accumulate_grad_hooks for each in (*loop.model.parameters(), head.weight))


def test_personal_part_and_unrelated_model_may_have_optimizers_of_their_own(tmp_path):
    loop = Loop(a_model())
    loop.model.append(nn.PReLU())
    [home] = homes_for(loop.model, tmp_path, personal="3")
    with loop.attach(home, personal="3"):
        train(loop, loop.model[3])
    assert codes_of(home) == []
