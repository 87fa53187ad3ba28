import asyncio

import pytest
import torch

from p2pnode.errors import ConfigError, RunFailed
from p2pnode.loop import learner
from p2pnode.loop.steps import Steps
from tests.loopback import until
from tests.loops import EXACT, Loop, a_model, homes_for, warnings_of


@pytest.fixture
def loop():
    return Loop(a_model())


@pytest.fixture
def home(loop, tmp_path):
    return homes_for(loop.model, tmp_path, **EXACT)[0]


def test_attach_without_a_block_is_refused_and_can_be_corrected(loop, home):
    network = loop.attach(home)
    for use in (loop.train, lambda: network.finished):
        with pytest.raises(ConfigError, match="only inside a with block"):
            use()
    loop.train().attach(home)
    assert loop.run(home).finished


def test_loop_whose_steps_nothing_counts_is_reported(loop, home, monkeypatch):
    monkeypatch.setattr(learner, "IDLE_S", 0.01)

    def run():
        with loop.attach(home):
            asyncio.run(until(lambda: loop.model[0].bias.data.add_(1).any() and warnings_of(home)))

    with pytest.raises(RunFailed, match="nobody trained"):
        run()
    assert "counted no optimizer step" in warnings_of(home)[0]


def test_compiled_step_does_not_trace_the_node(loop):
    traced = []
    with Steps(
        loop.model, loop.optimizer, list, lambda _: traced.append((torch.compiler.is_compiling(), torch.ones(1))[0])
    ):
        torch.compile(lambda each: each.step(), backend="eager")(loop.optimizer)
    assert traced == [False]


def test_optimizer_with_its_own_weights_is_reported(loop, home):
    loop.optimizer = torch.optim.ASGD(loop.model.parameters())
    loop.run(home)
    [text] = warnings_of(home)
    assert "ASGD keeps a copy of the weights in 'ax'" in text


def test_later_group_outside_the_model_is_refused(loop, home):
    network = loop.attach(home)
    loop.optimizer.add_param_group({"params": a_model().parameters()})
    with pytest.raises(ConfigError, match="not in the model"), network:
        loop.train(4)


def with_closure(loop):
    def closure():
        loop.optimizer.zero_grad()
        (loss := loop.loss()).backward()
        return loss

    loop.optimizer = torch.optim.LBFGS(loop.model.parameters(), 0.1, 2)
    return lambda: loop.optimizer.step(closure)


def with_scaler(loop):
    scaler = torch.amp.GradScaler("cpu", 2.0**18)  # its first steps overflow

    def step():
        with torch.autocast("cpu", torch.float16):
            loss = loop.loss()
        scaler.scale(loss).backward()
        scaler.step(loop.optimizer)
        scaler.update()
        loop.optimizer.zero_grad()

    return step


@pytest.mark.parametrize("make", [with_closure, with_scaler])
def test_other_ways_to_step_train_as_alone(loop, home, make):
    alone = Loop(loop.model)
    steps = make(loop), make(alone)
    with loop.attach(home) as network:
        while not network.finished:
            for step in steps:
                step()
    torch.testing.assert_close(loop.vector, alone.vector, atol=1e-4, rtol=0)
    assert warnings_of(home) == []
