from torch import nn, optim

from p2pnode.loop.probing.probe import _iterations


def test_iterations_count_only_if_no_other_optimizer_trains_the_model():
    model, other = nn.Linear(2, 1), nn.Linear(2, 1)
    optimizers = [optim.Adam(other.parameters())]
    assert _iterations(model) == 1
    optimizers.append(optim.LBFGS(model.parameters(), max_iter=7))
    assert _iterations(model) == 7
    optimizers.append(optim.Adam(model.parameters()))
    assert _iterations(model) == 1
