import asyncio
from contextlib import nullcontext
from unittest.mock import Mock

import pytest
import torch

from p2pnode.errors import RunFailed
from p2pnode.loop import hooks
from p2pnode.loop.background import learner
from p2pnode.loop.steps import ALONE_STEPS, Steps, checked
from tests.loopback import until
from tests.loops import Loop, a_model, codes_of, homes_for, results, started, warnings_of
from tests.low_bit import LowBit
from tests.raising import raises
from tests.slow_weights import SlowWeights

pytestmark = pytest.mark.long


def following(loop, optimizer, count):
    return hooks.on_optimizers(Steps(loop.model, lambda: optimizer, list, count, id, None, None, Mock(), Mock()))


def test_rate_of_a_step_is_noted_although_the_scheduler_overwrites_its_tensor(loop):
    loop.optimizer = torch.optim.SGD(loop.model.parameters(), torch.tensor(0.5))
    schedule = torch.optim.lr_scheduler.ExponentialLR(loop.optimizer, 0.5)
    with hooks.on_optimizers(steps := Steps(loop.model, None, list, id, id, None, None, Mock(), Mock())):
        loop.train()
        schedule.step()
    assert steps.rates() == [(0.5, 0.5)]


def test_attach_without_a_block_is_refused_and_can_be_corrected(loop, home):
    network = loop.attach(home)
    for use in (loop.train, lambda: network.finished):
        with raises("attach.not-entered"):
            use()
    loop.train().attach(home)
    assert loop.run(home).finished


def test_loop_whose_steps_nothing_counts_is_reported(loop, home, monkeypatch):
    monkeypatch.setattr(learner, "IDLE_S", 0.01)

    def run():
        with loop.attach(home):
            asyncio.run(until(lambda: loop.model[0].bias.data.add_(1).any() and warnings_of(home)))

    with raises("run.failed", RunFailed, match="nobody trained"):
        run()
    assert codes_of(home)[0] == "attach.loop-idle"


def test_compiled_step_does_not_trace_the_node(loop):
    traced = []
    with following(loop, loop.optimizer, lambda _: traced.append((torch.compiler.is_compiling(), torch.ones(1))[0])):
        torch.compile(lambda each: each.step(), backend="eager")(loop.optimizer)
    assert traced == [False]


@pytest.mark.parametrize("personal", [None, "0"])
def test_any_optimizer_that_keeps_a_copy_of_exchanged_weights_is_refused(tmp_path, loop, personal):
    [home], slow = homes_for(loop.model, tmp_path / "own", personal=personal), SlowWeights(loop.model[0].parameters())
    loop.optimizer = torch.optim.SGD(loop.model[2].parameters())
    refusal = raises("optimizer.keeps-weights", match="SlowWeights keeps a copy of the weights in 'slow'")
    with nullcontext() if personal else refusal, loop.attach(home, personal=personal):
        for _ in range(12):
            loop.loss().backward()
            slow.step()
            loop.optimizer.step()
            loop.model.zero_grad()


class BareMomentum(torch.optim.SGD):
    def step(self):
        for weight in self.param_groups[0]["params"]:
            self.state[weight] = self.state.get(weight, 0) / 2 + weight.grad
            weight.data -= 0.01 * self.state[weight]


@pytest.mark.parametrize("make", [LowBit, BareMomentum, torch.optim.ASGD])
def test_optimizer_with_an_unusual_state_trains_without_a_warning(loop, home, make):
    loop.optimizer = make(loop.model.parameters())
    assert loop.run(home).finished
    assert not warnings_of(home)


def test_later_group_outside_the_model_is_refused(loop, home):
    network = loop.attach(home)
    loop.optimizer.add_param_group({"params": a_model().parameters()})
    with raises("optimizer.parameters-outside-model"), network:
        loop.train()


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


class Wrapper(torch.optim.Optimizer):
    def __init__(self, inner):
        super().__init__(inner.param_groups, {})
        self.any_name = inner

    def step(self):
        self.any_name.step()
        self.done = True


def counted(loop, attached, *steps):
    counts = []
    with following(loop, checked(attached, loop.model), counts.extend):
        for step in steps:
            step()
    return counts


def test_wrapped_optimizer_counts_once_by_either_step_and_after_its_wrapper(loop):
    wrapper = Wrapper(Wrapper(loop.optimizer))
    assert len(counted(loop, wrapper, loop.optimizer.step, wrapper.step, wrapper.any_name.step)) == 3
    wrapper.done, seen = False, []
    with following(loop, loop.optimizer, lambda _: seen.append(wrapper.done)):
        wrapper.step()
    assert seen == [True]


def test_optimizer_that_replaces_the_attached_one_counts(loop):
    later, foreign = torch.optim.Adam(loop.model.parameters()), torch.optim.Adam(a_model().parameters())
    steps = [loop.optimizer.step, *[later.step, foreign.step] * 3]
    assert counted(loop, loop.optimizer, *steps) == [loop.optimizer, later, later, later]
    assert counted(loop, loop.optimizer, *[later.step, loop.optimizer.step] * 3) == [loop.optimizer] * 3


def test_optimizer_of_another_part_counts_only_once_the_attached_one_rests(loop):
    maker, critic = (torch.optim.SGD(layer.parameters()) for layer in loop.model[::2])
    assert counted(loop, maker, *([critic.step] * 5 + [maker.step]) * 3) == [maker] * 3
    assert counted(loop, maker, *[critic.step] * (ALONE_STEPS + 1), maker.step) == [critic, critic, maker]


def test_optimizer_that_shares_layers_and_takes_turns_with_the_attached_one_is_no_replacement(loop):
    critic = torch.optim.SGD(loop.model[0].parameters())
    turn = [critic.step] * 3 + [loop.optimizer.step]
    assert counted(loop, loop.optimizer, *turn * 4) == [critic] * 3 + [loop.optimizer] * 4


def test_steps_that_a_scaler_skips_count(loop):
    before, step = loop.vector, with_scaler(loop)
    assert len(counted(loop, loop.optimizer, step)) == 1
    assert torch.equal(loop.vector, before)
    assert len(counted(loop, loop.optimizer, *[step] * 12)) == 12
    assert not torch.equal(loop.vector, before)


def test_site_whose_training_was_not_counted_fails_although_its_peer_learns(loop, tmp_path):
    own, other = homes_for(loop.model, tmp_path, 2)
    peer = started(Loop(loop.model).run, other)
    with raises("run.failed", RunFailed, match="no step was counted"), loop.attach(own):
        loop.model[0].bias.data += 1
    assert results([peer])[0].result.failure is None
    assert "no step was counted" in own.result.read_text()


def test_last_planned_step_ends_the_last_round(loop, home):
    with loop.attach(home, steps=10) as network:
        loop.train(10)
        assert network.finished
