import pytest
import torch
from torch import nn

import p2pnode
from tests.loops import codes_of, homes_for

pytestmark = pytest.mark.long


@pytest.mark.parametrize("codec", ["float32", "int4"])
def test_pruned_weights_stay_zero_or_the_script_is_told(tmp_path, codec):
    torch.manual_seed(0)
    [home] = homes_for(model := nn.Linear(32, 8), tmp_path, rounds=6, codec=codec, outer_momentum=0.95)
    optimizer, mask = torch.optim.SGD(model.parameters(), 0.1), torch.ones(8, 32)
    with p2pnode.attach(model, optimizer, home.path):
        for step in range(24):
            if step == 12:
                model.weight.data *= (mask := model.weight.abs() > model.weight.abs().median())
            optimizer.zero_grad()
            (model(torch.randn(8, 32)) - 1).square().mean().backward()
            model.weight.grad *= mask
            optimizer.step()
    kept = not model.weight[~mask].any()
    assert (kept, codes_of(home)) == ((True, []) if codec == "float32" else (False, ["attach.zeros-not-kept"]))
