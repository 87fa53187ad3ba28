import pytest
import torch
from torch import nn

from tests.loops import Loop, a_model, codes_of, homes_for
from tests.raising import raises

pytestmark = pytest.mark.long


def test_model_that_a_library_makes_anew_is_refused_at_its_first_step(tmp_path):
    [home], loop = homes_for(a_model(), tmp_path), Loop(a_model())

    def fit():
        loop.__init__(a_model())
        loop.train()

    with raises("attach.other-model-trains", match=r"loops.py:\d+ .*new model"), loop.attach(home):
        fit()


@pytest.mark.parametrize(("first", "warned"), [(1, False), (3, True)])
def test_second_model_may_train_beside_the_attached_one(tmp_path, first, warned):
    [home], loop, partner = homes_for(a_model(), tmp_path), Loop(a_model()), Loop(a_model())
    with loop.attach(home):
        partner.train(first - 1)
        for _ in range(12):
            partner.train()
            loop.train()
    assert codes_of(home) == ["attach.other-model-trains"] * warned


def test_replaced_layer_is_refused_at_the_first_step(tmp_path):
    [home], loop = homes_for(a_model(), tmp_path), Loop(a_model())

    def fit():
        loop.model[2] = nn.Linear(8, 1)
        loop.optimizer = torch.optim.SGD(loop.model[2].parameters())
        loop.train()

    with raises("model.new-trainable-parameter", match=r"2\.weight"), loop.attach(home):
        fit()
