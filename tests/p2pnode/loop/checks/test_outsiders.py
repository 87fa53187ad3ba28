import torch
from torch import nn

from tests.loops import Loop, a_model, codes_of, homes_for, warnings_of


def test_parameters_that_learn_with_the_model_but_outside_it_are_named(tmp_path):
    loop, unrelated, head = Loop(a_model()), Loop(a_model()), nn.PReLU()
    [home], of_head = homes_for(loop.model, tmp_path), torch.optim.Adam(head.parameters())
    with loop.attach(home):
        for _ in range(12):
            head(loop.model(torch.randn(4, 4))).square().mean().backward()
            of_head.step()
            loop.optimizer.step()
            unrelated.train()
    [text] = warnings_of(home)
    assert codes_of(home) == ["attach.parameters-outside-model"]
    assert text.startswith("test_outsiders.py:13: Adam trains parameters together with the model")
    assert not any(each._post_accumulate_grad_hooks for each in (*loop.model.parameters(), head.weight))
