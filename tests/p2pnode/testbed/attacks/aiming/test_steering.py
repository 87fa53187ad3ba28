"""A script attacks with its own data, however it takes its steps."""

from dataclasses import replace

import pytest
import torch
from torch import nn

from p2pnode.loop.background.node_thread import NodeThread
from p2pnode.testbed.attacks.aiming import aimed
from p2pnode.testbed.attacks.byzantine_node import byzantine
from p2pnode.testbed.attacks.vector_attacks import unit
from p2pnode.testbed.testnet.scripts import require_no_attack_on_data
from tests.loops import EXACT, Loop, a_model, homes_for, results, started, vector
from tests.raising import raises

pytestmark = pytest.mark.long


@pytest.fixture
def contexts(monkeypatch):
    """Makes the script of node0 climb. The list gets what the attack sees in each round."""
    seen, compute = [], aimed.Aimed.__call__

    def tamper(node):
        return byzantine(node._home, ["climb"], ["node0"]).tamper if node._home.path.name == "node0" else None

    def record(attack, context):
        sizes, model = context.gradient_sizes(), context.model.clone()
        seen.append(replace(context, gradient_sizes=lambda: sizes, model=model))
        return compute(attack, context)

    monkeypatch.setattr(NodeThread, "_tamper", tamper)
    monkeypatch.setattr(aimed.Aimed, "__call__", record)
    return seen


def with_a_closure(loop):
    loop.optimizer.zero_grad()
    loop.optimizer.step(lambda: loop.loss().backward())


def accumulated_and_scaled(loop):
    loss = loop.loss()
    (3000 * loss).backward(retain_graph=True)
    (-1000 * loss).backward()
    loop.optimizer.step()
    loop.optimizer.zero_grad(set_to_none=False)


def without_backward(loop):
    parameters = [*loop.model.parameters()]
    for parameter, gradient in zip(parameters, torch.autograd.grad(loop.loss(), parameters), strict=True):
        parameter.grad = gradient
    loop.optimizer.step()


def script(model, step=Loop.train, seed=0):
    loop = Loop(model, seed)
    loop.optimizer, loop.train = torch.optim.AdamW(loop.model.parameters(), 0.01), lambda: step(loop)
    return loop


@pytest.mark.parametrize("step", [Loop.train, with_a_closure, accumulated_and_scaled])
def test_update_of_any_script_is_that_of_sgd_with_maximize(tmp_path, contexts, step):
    reference = Loop(model := a_model())
    optimizer = torch.optim.SGD(reference.model.parameters(), 0.01, momentum=0.9, maximize=True)
    for _ in range(4):
        (1000 * reference.loss()).backward()
        nn.utils.clip_grad_norm_(reference.model.parameters(), 1)
        optimizer.step()
        optimizer.zero_grad()
    attacker, honest = script(model, step), script(model, seed=1)
    homes = homes_for(model, tmp_path, 2, rounds=1, **EXACT)
    results([started(loop.run, home) for loop, home in zip((attacker, honest), homes, strict=True)])
    assert torch.allclose(contexts[0].own, reference.vector - vector(model), atol=1e-6)
    assert honest.loss(1000) > Loop(model).loss(1000)
    assert not any(one._post_accumulate_grad_hooks for one in attacker.model.parameters())


def test_attacker_sees_the_common_model_and_the_honest_gradient_sizes(tmp_path, contexts):
    homes = homes_for(model := a_model(), tmp_path, 2, rounds=1, gradient_weighting=True, **EXACT)
    loops = [script(model, seed=seed) for seed in range(2)]
    results([started(loop.run, home) for loop, home in zip(loops, homes, strict=True)])
    moments = torch.cat([state["exp_avg_sq"].flatten() for state in loops[1].optimizer.state.values()])
    assert unit(contexts[0].gradient_sizes()) @ unit(moments.sqrt()) > 0.99
    assert torch.equal(contexts[0].model, vector(model))


def test_script_without_a_backward_pass_is_refused(tmp_path, contexts):
    (home,) = homes_for(model := a_model(), tmp_path)
    with raises("attack.needs-backward"):
        script(model, without_backward).run(home)


@pytest.mark.parametrize("attack", ["ascent", "aimed=trained=1+rows=all", "aimed=trained=1+goal=mislabel"])
def test_attack_that_chooses_samples_is_refused_with_one_that_works(attack):
    require_no_attack_on_data(["climb", "aimed=trained=1+goal=negate+optimizer=adam"])
    with raises("attack.needs-script-data", match="such as climb"):
        require_no_attack_on_data([attack])
