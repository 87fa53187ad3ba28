from torch import nn
from torch.optim import SGD

from p2pnode.loop.guesses.opponents import has_opponents


def test_only_optimizers_of_separate_parts_of_the_model_are_opponents():
    model = nn.Sequential(nn.Linear(1, 1), nn.Linear(1, 1))
    held = [SGD(each.parameters()) for each in (model[0], model, nn.Linear(1, 1))]
    assert not has_opponents(model)
    held.append(SGD(model[1].parameters()))
    assert has_opponents(model)


def test_wrapper_that_has_no_optimizer_yet_is_passed_over():
    class Wrapper(SGD):
        def __getattr__(self, name):
            return getattr(self.optimizer, name)

    model = nn.Sequential(nn.Linear(1, 1), nn.Linear(1, 1))
    held = [object.__new__(Wrapper), *(SGD(each.parameters()) for each in model)]
    assert has_opponents(model)
    held.clear()
