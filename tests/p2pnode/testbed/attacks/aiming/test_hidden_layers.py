"""The pull that switches units off needs only the honest updates."""

import torch
from torch import nn

from p2pnode.testbed.attacks.aiming.hidden_layers import hidden_layers, killing_pull


def test_pull_lowers_the_output_of_one_living_unit_and_of_no_other():
    torch.manual_seed(0)
    model, x = nn.Sequential(nn.Linear(6, 5), nn.ReLU(), nn.Linear(5, 3)), 1 + torch.rand(4, 50, 6)
    model[0].bias.data[:] = torch.tensor([-100, 3, 3, 3, 3])
    weights, before = [*model.parameters()], model[:2](x).mean((0, 1))
    moves = [nn.utils.parameters_to_vector(torch.autograd.grad(-model(rows).square().mean(), weights)) for rows in x]
    (layer,), vector = hidden_layers([one.shape for one in weights]), nn.utils.parameters_to_vector(weights).detach()
    pull = killing_pull(layer, vector, torch.stack(moves))
    nn.utils.vector_to_parameters(vector + 0.1 * pull / pull.norm(), weights)
    change = model[:2](x).mean((0, 1)) - before
    assert (change != 0).sum() == (change < -0.3).sum() == 1
