"""A script takes the next round's steps while its node judges, saves and hashes the last round."""

import shutil
import threading
from contextlib import suppress
from itertools import count

import pytest
import torch
from safetensors.numpy import load_file
from torch import nn

from p2pnode.config.changes import ChangeDocument
from p2pnode.config.genesis import Genesis
from p2pnode.config.site.home import Home
from p2pnode.defence.stages.judge import Judge
from p2pnode.loop.background.learner import LoopLearner
from p2pnode.loop.weights.live_model import LiveModel
from p2pnode.node.rounds import payloads
from p2pnode.node.rounds.round_worker import RoundWorker
from p2pnode.protocols.rounds.plan import TRAINING
from p2pnode.protocols.rounds.sequence import Rounds
from p2pnode.storage.proposals import approve
from p2pnode.training.evaluation.scoring import Evaluation
from p2pnode.updates import kernels
from tests.loopback import PATIENCE_S
from tests.loops import EXACT, Loop, a_model, homes_for, results, started, vector

STEPS = 4
"""The local steps of `homes_for`."""


class Gate:
    """Holds up the calls of a function in the nodes' threads, from `close` until `open`."""

    def __init__(self, monkeypatch, owner, name, only=lambda *_: True):
        self._open, self._entered, true = threading.Event(), threading.Semaphore(0), getattr(owner, name)
        self.open, self.close = self._open.set, self._open.clear
        self.open()

        def held(*arguments):
            if only(*arguments) and not self._open.is_set():
                self._entered.release()
                assert self._open.wait(PATIENCE_S), "the script has waited for this call"
            return true(*arguments)

        monkeypatch.setattr(owner, name, held)

    def await_call(self):
        assert self._entered.acquire(timeout=PATIENCE_S)


def gate_after_update(monkeypatch, owner, name, step):
    """Returns a gate that closes when a node has made its update of this round."""
    gate, true = Gate(monkeypatch, owner, name), RoundWorker.propose

    def propose(worker, slot, *others):
        update = true(worker, slot, *others)
        if slot.step == step and slot.exchange == TRAINING:
            gate.close()
        return update

    monkeypatch.setattr(RoundWorker, "propose", propose)
    return gate


@pytest.mark.parametrize("late", [(RoundWorker, "_end_step"), (payloads, "digest_of_parts")], ids=["records", "hash"])
def test_script_trains_while_the_node_completes_the_last_round(loop, home, monkeypatch, late):
    gate = gate_after_update(monkeypatch, *late, step=0)
    with loop.attach(home) as network:
        loop.train(STEPS)
        gate.await_call()
        assert (network.round, network.global_step, network.common) == (1, STEPS, True)
        common = loop.vector
        loop.train(STEPS - 1)
        assert (network.round, network.global_step, network.common) == (1, 2 * STEPS - 1, False)
        with network.common_model():
            assert torch.equal(loop.vector, common)
        gate.open()
        loop.train(STEPS + 1)
        assert network.finished


@pytest.mark.usefixtures("full_rounds")
def test_scripts_train_while_the_judges_work_and_end_with_the_same_bits(tmp_path, monkeypatch):
    def site(index, home, gate):
        loop = Loop(model, index)
        with loop.attach(home) as network:
            loop.train(2 * STEPS)
            if gate is not None:
                gate.await_call()
                loop.train(STEPS - 1)
                all_trained.wait(PATIENCE_S)
                gate.open()
            while not network.finished:
                loop.train()
        return load_file(home.checkpoint)

    model, all_trained = a_model(), threading.Barrier(4)
    homes = homes_for(model, tmp_path / "early", 4, 1, rounds=6)
    twins = [Home(shutil.copytree(home.path, tmp_path / "waiting" / home.path.name)) for home in homes]
    with monkeypatch.context() as patch:
        gate = Gate(patch, Judge, "enter", only=lambda _, pulls: pulls.updates.step == 1)
        gate.close()
        early = results(started(site, index, home, gate) for index, home in enumerate(homes))
    monkeypatch.setattr(LoopLearner, "release", lambda *_: None)
    waiting = results(started(site, index, home, None) for index, home in enumerate(twins))
    for one, other in zip(early, waiting, strict=True):
        assert any(".measures." in name for name in one)
        assert {name: array.tobytes() for name, array in one.items()} == {
            name: array.tobytes() for name, array in other.items()
        }


def test_crash_after_the_release_loses_no_round_that_the_script_has_seen(loop, home, tmp_path, monkeypatch):
    with monkeypatch.context() as patch:
        gate = gate_after_update(patch, RoundWorker, "_end_step", step=1)
        with loop.attach(home):
            seen = loop.train(2 * STEPS).vector
            gate.await_call()
            crashed = Home(shutil.copytree(home.path, tmp_path / "crashed"))
            gate.open()
            loop.train(STEPS)
    again = Loop(a_model())
    with again.attach(crashed) as network:
        assert network.round == 2
        assert torch.equal(again.vector, seen)
        again.train(STEPS)


def test_node_that_replays_its_log_lets_the_script_begin_only_after_the_last_stored_round(loop, tmp_path, monkeypatch):
    [home] = homes_for(loop.model, tmp_path / "net", rounds=6, **EXACT)
    monkeypatch.setattr(RoundWorker, "_needs_live_model", lambda _: False)
    with monkeypatch.context() as patch, suppress(InterruptedError), loop.attach(home):
        patch.setattr(RoundWorker, "save", lambda _: None)
        loop.train(3 * STEPS)
        raise InterruptedError
    home.checkpoint.unlink(missing_ok=True)
    with loop.attach(home) as network:
        assert network.round == 3
        loop.train(3 * STEPS)


def test_score_is_of_the_common_model(loop, tmp_path):
    [home] = homes_for(loop.model, tmp_path, rounds=5, scoring={"score_every": 2}, **EXACT)
    scored, common = [], [loop.vector]
    with loop.attach(home, evaluate=lambda model: scored.append(vector(model)) or {"loss": 1.0}):
        common += [loop.train(STEPS).vector for _ in range(2)]
        assert torch.equal(scored[-1], common[2])
        loop.train(3 * STEPS)


@pytest.mark.parametrize("is_foreseen", [False, True])
def test_change_of_the_network_costs_the_script_no_step(tmp_path, monkeypatch, is_foreseen):
    if not is_foreseen:  # The decision then always comes after the release.
        monkeypatch.setattr(Rounds, "_will_train", lambda _, slot: slot.exchange == TRAINING)
    recalls, set_aside = [], LoopLearner._set_aside
    monkeypatch.setattr(LoopLearner, "_set_aside", lambda learner: recalls.append(set_aside(learner)))
    model = nn.Sequential(nn.BatchNorm1d(4), nn.Linear(4, 1))
    [home], loop, alone = homes_for(model, tmp_path, rounds=100_000, **EXACT), Loop(model), Loop(model)
    with suppress(InterruptedError), loop.attach(home) as network:
        approve(home, ChangeDocument(network=Genesis.load(home.genesis).network.hex(), steps=200_000))
        for rounds in count(1):
            has_changed = network.rounds == 200_000
            loop.train(STEPS), alone.train(STEPS)
            assert network.round == rounds
            if has_changed:
                raise InterruptedError
    assert recalls or is_foreseen
    torch.testing.assert_close(loop.model.state_dict(), alone.model.state_dict(), atol=1e-4, rtol=1e-4)


@pytest.mark.usefixtures("full_rounds")
def test_node_measures_the_model_once_in_a_round(tmp_path, monkeypatch):
    passes, true = [], kernels.squared_length
    monkeypatch.setattr(kernels, "squared_length", lambda vector: passes.append(len(vector)) or true(vector))
    homes = homes_for(model := a_model(), tmp_path, 4, 1)
    results(started(Loop(model, index).run, home) for index, home in enumerate(homes))
    assert len(passes) == 3 * len(homes)


class Released:
    """A loop that the node has released for round 1 at θ = 0. Each of its steps adds 1 to all weights."""

    def __init__(self):
        self.model = nn.Linear(2, 1)
        self.learner = learner = LoopLearner(LiveModel(self.model), None)
        learner.local_steps, learner.reported = STEPS, Evaluation(0.5, 1.0, 1)
        node = started(lambda: (learner.adopt(torch.zeros(3)), learner.release(1, torch.zeros(3))))
        assert learner.serve(trains=True)
        results([node])

    def step(self):
        for parameter in self.model.parameters():
            parameter.data += 1
        return self.learner.count_step()

    def train_during(self, node):
        """Takes steps until the node's work has ended, and returns its result and their number."""

        def work():
            try:
                return node()
            finally:
                self.learner.node_ended()

        done, steps = started(work), 1
        while not self.step() or self.learner.serve(trains=True):
            steps += 1
        return done.result(PATIENCE_S), steps


def test_released_loop_waits_at_the_end_of_its_round():
    loop = Released()
    assert [loop.step() for _ in range(STEPS)] == [False] * (STEPS - 1) + [True]


def test_report_after_the_release_belongs_to_the_next_round():
    learner = Released().learner
    learner.reported = later = Evaluation(0.9, 0.1, 1)
    assert (learner.evaluate(1).accuracy, learner.evaluate(1), learner.reported) == (0.5, None, later)


@pytest.mark.parametrize(("step", "theta", "is_kept"), [(1, 0.0, True), (2, 0.0, False), (1, 8.0, False)])
def test_recalled_steps_count_only_for_their_round_and_their_model(step, theta, is_kept):
    def node():
        assert not loop.learner.vector.any()
        loop.learner.adopt(base := torch.full((3,), theta))
        return loop.learner.add_update(step, base, update)

    loop, update = Released(), torch.zeros(3)
    taken, steps = loop.train_during(node)
    assert (taken, update.tolist(), steps == STEPS) == (STEPS, [STEPS] * 3, is_kept)
