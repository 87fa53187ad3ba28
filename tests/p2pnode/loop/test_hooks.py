import sys
from contextlib import suppress

import pytest
import torch
from torch import nn
from torch.optim.optimizer import _global_optimizer_post_hooks, _global_optimizer_pre_hooks
from torch.optim.swa_utils import AveragedModel
from torch.utils.hooks import RemovableHandle

from tests.loops import Loop, a_model, homes_for

pytestmark = pytest.mark.long


def attributes_of_torch():
    owners = [each for name, each in list(sys.modules.items()) if name.partition(".")[0] == "torch" and each]
    owners += [each for owner in owners for each in list(vars(owner).values()) if issubclass(type(each), type)]
    return {(id(owner), name): (owner, value) for owner in owners for name, value in list(vars(owner).items())}


def hooks_of(*owners):
    tables = [table for owner in owners for name, table in vars(owner).items() if "hooks" in name]
    tensors = [each for owner in owners if isinstance(owner, nn.Module) for each in owner.parameters()]
    tables += [each._post_accumulate_grad_hooks for each in tensors]
    tables += [_global_optimizer_pre_hooks, _global_optimizer_post_hooks]
    return [table for table in tables if table or getattr(table, "__dict__", None)]


def use_everything(loop, head, of_head):
    scaler = torch.amp.GradScaler("cpu")
    for _ in range(3):
        scaler.scale(loss := loop.loss()).backward()
        scaler.scale(head(loss.detach())).backward()
        scaler.step(of_head)
        scaler.step(loop.optimizer)
        scaler.update()
    AveragedModel(loop.model).update_parameters(loop.model)
    with torch.no_grad():
        loop.model(torch.ones(1, 4))
    loop.model.load_state_dict(loop.model.state_dict())


@pytest.mark.parametrize("error", [None, ValueError, KeyboardInterrupt])
def test_block_leaves_torch_and_the_model_as_it_found_them(tmp_path, error):
    def fail(*_):
        raise error

    def script(home):
        with suppress(ValueError, KeyboardInterrupt), loop.attach(home):
            use_everything(loop, head, of_head)
            assert hooks_of(loop.model)
            if error:
                with loop.model[2].register_forward_pre_hook(fail), torch.no_grad():
                    loop.model(torch.ones(1, 4))

    loop, head = Loop(a_model()), nn.PReLU()
    of_head = torch.optim.SGD(head.parameters())
    use_everything(loop, head, of_head)  # torch itself sets some attributes at their first use
    [home] = homes_for(loop.model, tmp_path)
    before = attributes_of_torch()
    script(home)
    after = attributes_of_torch()
    changed = [(owner, key[1]) for key, (owner, value) in before.items() if after[key][1] is not value]
    assert changed == [(RemovableHandle, "next_id")], "torch counts all hooks that were ever made"
    assert hooks_of(*loop.model.modules(), head, loop.optimizer) == []
