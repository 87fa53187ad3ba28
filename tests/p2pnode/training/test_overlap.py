"""Both kinds of learner, driven as a node's worker drives them."""

import threading
from dataclasses import replace

import pytest
import torch
from torch import nn

from p2pnode.config.genesis import Training
from p2pnode.config.recipe import Recipe
from p2pnode.errors import NonFinite, ShapeMismatch
from p2pnode.loop.background.learner import LoopLearner
from p2pnode.loop.weights.live_model import LiveModel
from p2pnode.training.differential_privacy.private_gradients import seeded_sums
from p2pnode.training.overlap import PHASES, RUNNING, Event, Overlap, Phase, Progress
from p2pnode.training.run_ahead import drop_drift
from p2pnode.training.tasks.task import build
from p2pnode.training.trainer import Trainer
from tests.loops import results, started, vector

pytestmark = pytest.mark.long


STEPS, AHEAD, ROUNDS = 4, 2, 3


@pytest.fixture(scope="module")
def digits():
    return build("digits", None)


class Gradients:
    """Counts a learner's local steps."""

    def __init__(self, learner):
        self.begun, self.threads, self._changed = 0, [], threading.Condition()
        learner.before_gradient = self

    def __call__(self):
        with self._changed:
            self.begun += 1
            self.threads.append(threading.current_thread())
            self._changed.notify_all()

    def reach(self, count):
        with self._changed:
            assert self._changed.wait_for(lambda: self.begun >= count, 30)


def a_trainer(task, ahead=AHEAD, *, personal=None, optimiser=None, **training):
    task = replace(task, factory=lambda: nn.Sequential(nn.Linear(64, 8), nn.Linear(8, 10)), personal=personal)
    task = replace(task, optimiser=optimiser)
    schedule = Training(**{"steps": ROUNDS, "local_batch": 8, "momentum": 0.9, "lr": 0.05, **training})
    recipe = Recipe("trimmed", (), local_steps=STEPS)
    private = seeded_sums(schedule, recipe, 100, 0, 0)
    trainer = Trainer(task, torch.arange(100), 0, 0, schedule, recipe, "cpu", private=private)
    trainer.overlap(Overlap(ahead, ROUNDS) if ahead else None)
    return trainer, Gradients(trainer)


def a_round(trainer, gradients, t, theta, ahead=AHEAD):
    """The outcome of a network with one member, after the trainer has run ahead."""
    outcome = theta.clone()
    assert trainer.add_update(t, theta, outcome) == STEPS
    gradients.reach((t + 1) * STEPS + (ahead if t + 1 < ROUNDS else 0))
    return outcome


def adam(model):
    return torch.optim.Adam(model.parameters(), 0.01)


PRIVATE = {"privacy": 8.0, "delta": 1e-5, "clip_samples": 1.0}


@pytest.mark.parametrize("options", [{}, {"personal": "1"}, {"optimiser": adam}, {"proximal": 0.5}])
def test_trainer_alone_learns_and_saves_the_same_with_overlap(digits, options):
    pairs = a_trainer(digits, **options), a_trainer(digits, 0, **options)
    thetas = [trainer.vector for trainer, _ in pairs]
    for t in range(ROUNDS):
        thetas = [a_round(*pair, t, theta, k) for pair, theta, k in zip(pairs, thetas, (AHEAD, 0), strict=True)]
        for (trainer, _), theta in zip(pairs, thetas, strict=True):
            trainer.adopt(theta)
            trainer.adopt(theta)
            assert torch.equal(trainer.vector, theta)
        torch.testing.assert_close(*thetas)
        states = [trainer.local_state() for trainer, _ in pairs]
        if "optimiser" not in options:
            torch.testing.assert_close(*states)
    gradients = pairs[0][1]
    assert gradients.begun == ROUNDS * STEPS
    assert sum(thread is not threading.current_thread() for thread in gradients.threads) == (ROUNDS - 1) * AHEAD


@pytest.mark.parametrize("options", [{}, {"personal": "1"}, {"optimiser": adam}])
def test_trainer_steps_on_while_the_node_saves_the_state_of_its_last_round(digits, options):
    (trainer, gradients), (plain, _) = a_trainer(digits, 3, **options), a_trainer(digits, 0, **options)
    saved, start = threading.Event(), trainer.vector
    trainer.before_gradient = lambda: gradients() or gradients.begun != STEPS + 2 or saved.wait(5)
    theta = a_round(trainer, gradients, 0, start)
    plain.add_update(0, start, torch.zeros_like(theta))
    for learner in (trainer, plain):
        learner.adopt(theta)
    torch.testing.assert_close(trainer.local_state(), plain.local_state(), rtol=0, atol=0)
    saved.set()
    gradients.reach(STEPS + 3)
    assert trainer.evaluate() == plain.evaluate()


def test_trainer_keeps_its_progress_on_top_of_another_outcome(digits):
    (trainer, gradients), (plain, _) = a_trainer(digits), a_trainer(digits, 0)
    own = a_round(trainer, gradients, 0, start := trainer.vector)
    trainer.adopt(further := 2 * own - start)
    update, expected = torch.zeros_like(own), torch.zeros_like(own)
    assert trainer.add_update(1, further, update, lambda _: True) == AHEAD
    trainer.overlap(None)
    plain.add_update(0, start, torch.zeros_like(own))
    plain.adopt(own)
    plain.add_update(1, own, expected, lambda taken: taken == AHEAD)
    torch.testing.assert_close(update, expected)
    assert torch.equal(trainer.vector, further)


@pytest.mark.parametrize(
    ("drift", "left"),
    [
        pytest.param([4, 0, 9], [0, 1, 0], id="the component along the drift goes, and a frozen weight stays"),
        pytest.param([0.5, 0, 0], [1.5, 1, 0], id="no more than the drift goes"),
        pytest.param([-4, 0, 0], [2, 1, 0], id="progress towards the outcome stays"),
        pytest.param([0, 0, 0], [2, 1, 0], id="no drift"),
        pytest.param([3e38, -3e38, 0], [2, 1, 0], id="overflow"),
    ],
)
def test_drop_drift(drift, left):
    drop_drift(progress := torch.tensor([2.0, 1.0, 0.0]), torch.tensor(drift, dtype=torch.float32))
    assert progress.tolist() == left


def test_trainer_drops_its_progress_along_an_update_that_the_outcome_has_refused(digits):
    trainer, gradients = a_trainer(digits)
    refused = a_round(trainer, gradients, 0, start := trainer.vector) - start
    trainer.adopt(start)
    update = torch.zeros_like(start)
    assert trainer.add_update(1, start, update, lambda _: True) == AHEAD
    trainer.overlap(None)
    assert update.any()
    assert abs(torch.cosine_similarity(update, refused, 0)) < 0.01


def test_refused_state_leaves_a_trainer_that_ran_ahead_at_the_outcome(digits):
    trainer, gradients = a_trainer(digits)
    trainer.adopt(theta := a_round(trainer, gradients, 0, trainer.vector))
    with pytest.raises(ShapeMismatch):
        trainer.restore({"model": theta, "momentum": torch.zeros(3)})
    assert torch.equal(trainer.vector, theta)


def test_weights_that_are_pruned_during_the_exchange_stay_zero_on_top_of_another_outcome(digits):
    def pruning(model):
        optimizer, weight = torch.optim.SGD(model.parameters(), 0.05), model[0].weight

        def prune_once_and_then_freeze(*_):
            if gradients and gradients[0].begun > STEPS:
                weight.grad[0] = 0
                weight.data[0] *= gradients[0].begun != STEPS + 1

        optimizer.register_step_pre_hook(prune_once_and_then_freeze)
        return optimizer

    gradients = []
    trainer, counter = a_trainer(digits, optimiser=pruning)
    gradients.append(counter)
    trainer.adopt(theta := a_round(trainer, counter, 0, trainer.vector) + 0.1)
    model = a_round(trainer, counter, 1, theta)
    trainer.overlap(None)
    assert (model == 0).nonzero().flatten().tolist() == [*range(64)]


def test_steps_for_a_round_that_the_node_skips_are_dropped(digits):
    (trainer, gradients), (plain, _) = a_trainer(digits), a_trainer(digits, 0)
    theta = a_round(trainer, gradients, 0, start := trainer.vector)
    plain.add_update(0, start, torch.zeros_like(theta))
    updates = torch.zeros(2, len(theta))
    for learner, update in zip((trainer, plain), updates, strict=True):
        learner.adopt(theta)
        assert learner.add_update(2, theta, update) == STEPS
    assert torch.equal(*updates)


def test_private_checkpoint_holds_no_gradient_that_a_restart_computes_again(digits):
    (trainer, gradients), (plain, _) = a_trainer(digits, **PRIVATE), a_trainer(digits, 0, **PRIVATE)
    theta = a_round(trainer, gradients, 0, start := trainer.vector)
    plain.add_update(0, start, torch.zeros_like(theta))
    for learner in (trainer, plain):
        learner.adopt(theta)
    assert torch.equal(trainer.local_state()["momentum"], plain.local_state()["momentum"])
    a_round(trainer, gradients, 1, theta)
    trainer.overlap(None)
    assert not trainer.local_state()["momentum"].any()
    assert torch.equal(trainer.vector, theta)


def test_trainer_whose_data_need_their_own_thread_says_so_and_learns_as_without_overlap(digits):
    (trainer, _), (plain, _) = a_trainer(digits), a_trainer(digits, 0)
    owner, tried, warnings = threading.current_thread(), threading.Event(), []

    def read():
        if threading.current_thread() is not owner:
            tried.set()
            raise RuntimeError("objects created in a thread can only be used in that same thread")

    trainer.before_gradient = read
    trainer.notices.send_to(warnings.append)
    for learner in (trainer, plain):
        for t in range(ROUNDS):
            learner.add_update(t, learner.vector, theta := learner.vector)
            assert tried.wait(30)
            learner.adopt(theta)
    assert torch.equal(trainer.vector, plain.vector)
    assert ["same thread" in text for text in warnings if text.startswith("overlap")] == [True]


class CountingLoop:
    """Each step adds its `stride` to all weights. Notes them after each step."""

    def __init__(self, strides=(), dtype=torch.float32):
        self.model = nn.Linear(2, 1, dtype=dtype).requires_grad_()
        nn.init.zeros_(self.model.weight), nn.init.zeros_(self.model.bias)
        self.learner = LoopLearner(LiveModel(self.model), None)
        self.learner.local_steps = STEPS
        self.learner.overlap(Overlap(AHEAD, ROUNDS))
        self.seen, self.waits = [], threading.Semaphore(0)
        self.done = started(self._run, iter(strides))

    def _run(self, strides):
        learner = self.learner
        goes_on = learner.serve(trains=True)
        while goes_on:
            for parameter in self.model.parameters():
                parameter.data += next(strides, 1) if parameter is self.model.weight else 0
            if learner.count_step():
                if learner.ahead and learner.taken == AHEAD:
                    self.waits.release()
                goes_on = learner.serve(trains=True)
            self.seen.append(float(vector(self.model)[0]))

    def update(self, t, theta):
        into = torch.zeros(3)
        try:
            assert self.learner.add_update(t, torch.tensor([theta, theta, 0.0]), into) == STEPS
        finally:
            assert t + 1 == ROUNDS or self.waits.acquire(timeout=30)
        return float(into[0])

    def adopt(self, theta):
        self.learner.adopt(torch.tensor([theta, theta, 0.0]))

    def end(self):
        self.learner.node_ended()
        results([self.done])


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_loop_sees_each_common_model_and_each_step_is_in_one_update(dtype):
    loop = CountingLoop(dtype=dtype)
    for t in range(ROUNDS):
        assert loop.update(t, 20.0 * t) == STEPS
        loop.adopt(20.0 * (t + 1))
    loop.end()
    assert loop.seen == [1, 2, 3, 4, 5, 20, 23, 24, 25, 40, 43, 60]


def test_node_finds_the_loop_at_the_common_model_until_the_next_round():
    loop = CountingLoop()
    loop.update(0, 0.0)
    loop.adopt(20.0)
    assert vector(loop.learner.module)[0] == 20
    loop.adopt(7.0)
    assert loop.learner.vector[0] == 7
    loop.adopt(20.0)
    assert loop.update(1, 20.0) == STEPS
    loop.adopt(40.0)
    loop.end()
    assert loop.seen[-1] == 40


def test_loop_recovers_from_an_update_that_is_not_finite():
    loop = CountingLoop([1, torch.nan])
    with pytest.raises(NonFinite):
        loop.update(0, 0.0)
    loop.adopt(20.0)
    assert loop.update(1, 20.0) == STEPS
    loop.end()


def test_loop_does_not_count_the_steps_for_a_round_that_the_node_skips():
    loop = CountingLoop()
    loop.update(0, 0.0)
    loop.adopt(20.0)
    assert loop.update(2, 20.0) == STEPS
    loop.end()


EVENTS = {
    Event.HAND_OVER: lambda progress, live: progress.mark(live, 0),
    Event.ADOPT: lambda progress, _: progress.adopt(torch.ones(1)),
    Event.HALT: lambda progress, live: progress.set_aside(live),
    Event.RESUME: lambda progress, live: progress.put_back(live, 1),
    Event.DROP: lambda progress, _: progress.drop(),
}


def after(events):
    progress = Progress()
    for name in events.split():
        EVENTS[Event[name]](progress, [torch.zeros(1)])
    return progress


@pytest.mark.parametrize(
    ("events", "phase"),
    [
        ("ADOPT DROP", Phase.LEVEL),
        ("HAND_OVER", Phase.AHEAD),
        ("HAND_OVER DROP", Phase.LEVEL),
        ("HAND_OVER ADOPT ADOPT", Phase.OVERTAKEN),
        ("HAND_OVER HALT", Phase.HALTED),
        ("HAND_OVER HALT RESUME", Phase.LEVEL),
        ("HAND_OVER HALT DROP", Phase.LEVEL),
        ("HAND_OVER HALT ADOPT", Phase.ASIDE),
        ("HAND_OVER ADOPT HALT ADOPT", Phase.ASIDE),
        ("HAND_OVER ADOPT HALT RESUME", Phase.LEVEL),
        ("HAND_OVER ADOPT HALT DROP", Phase.LEVEL),
    ],
)
def test_phase_follows_the_events_and_keeps_the_outcome_only_while_overtaken(events, phase):
    progress = after(events)
    assert progress.phase is phase
    assert (progress.outcome is not None) == (phase is Phase.OVERTAKEN)
    assert progress.fits(1) == (phase in (Phase.HALTED, Phase.ASIDE))
    assert (set(PHASES), RUNNING) == (set(Phase), (Phase.AHEAD, Phase.OVERTAKEN))


@pytest.mark.parametrize("events", ["HAND_OVER HAND_OVER", "HAND_OVER HALT HAND_OVER", "HAND_OVER ADOPT DROP"])
def test_transition_that_would_lose_steps_or_an_outcome_fails(events):
    with pytest.raises(AssertionError, match=f"{events.split()[-1]} in phase"):
        after(events)


def test_progress_is_one_copy_in_the_parameters_own_format():
    live = [torch.ones(2, 3, 4, 4, dtype=torch.bfloat16).to(memory_format=torch.channels_last), torch.ones(())]
    progress, addresses = Progress(), set()
    for t in range(2):
        progress.mark(live, t)
        progress.set_aside(live)
        assert progress.put_back(live, t + 1)
        addresses |= {tensor.data_ptr() for tensor in progress.kept}
    assert len(addresses) == len(live)
    assert [(each.nbytes, each.stride()) for each in progress.kept] == [(each.nbytes, each.stride()) for each in live]
