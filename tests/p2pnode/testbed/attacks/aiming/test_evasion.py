"""Attackers that know the judges, in the harness."""

from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import torch

from benchmarks.harness.averaging import Averaging
from benchmarks.quality.lockstep import attacked_model
from benchmarks.quality.long_workloads import long_adam
from benchmarks.quality.workloads import SGD
from p2pnode.protocols.header import Slot
from p2pnode.testbed.attacks.aiming.aimed import Aimed
from p2pnode.testbed.attacks.aiming.aims import Aim
from p2pnode.testbed.attacks.aiming.insider import Insider
from tests.raising import raises


@pytest.fixture
def watched(monkeypatch):
    """Returns for each round the attacker's factor, its distance, and the lowest honest factor."""
    attack, seen = Aimed.__call__, []

    def watching(self, context):
        insider, false, mean = context.insider, attack(self, context), context.honest.mean(0)
        assert insider.opinions[4].tolist() == [255] * 4 + [0]
        seen.append((insider.own_factor, float((false - mean).norm()), insider.lowest_honest_factor))
        return false

    def run(name, rounds, recipe="consensus"):
        work = replace(long_adam(Path(), 0), optimizer=SGD, lr=0.01, steps=10 * rounds)
        attacked_model(work, 0, 1, [name], weighs=recipe == "consensus", own={}, recipe=recipe)
        return np.array(seen).T

    monkeypatch.setattr(Aimed, "__call__", watching)
    return run


@pytest.mark.long
@pytest.mark.parametrize(("steer", "share"), [("weaken", 0.5), ("both", 0.9)])
def test_attacker_of_trimmed_counts_in_the_chosen_share_of_the_steps(watched, steer, share):
    counted, distances, _ = watched(f"aimed=constant=1+reach=4+share={share}+steer={steer}", 150, "trimmed")
    assert counted[50:].mean() == pytest.approx(share, abs=0.1)
    assert distances.min() > 0


@pytest.mark.parametrize(("steer", "turns", "weakens"), [("turn", 1, 0), ("weaken", 0, 1), ("both", 1, 1)])
def test_attacker_that_is_lowered_turns_away_from_the_way_of_the_model_or_weakens_its_pull(steer, turns, weakens):
    attack, way = Aimed(Aim.parse(f"constant=1+reach=4+share=0.9+steer={steer}")), torch.tensor([1.0, 0])
    known = {"insider": Insider(lambda: np.array([1, 1, 0]), 3, [2]), "steps": 30, "are_models": True}
    for step in range(30):
        honest = step * way + torch.tensor([[0, 1], [0, -1]])
        context = SimpleNamespace(honest=honest, centre=step * way, slot=Slot(step), move_to=lambda to: to, **known)
        pull = attack(context) - step * way
    assert (pull @ way < 0.01 * pull.norm(), pull.norm() < 0.1) == (turns, weakens)


@pytest.mark.parametrize("limit", [0.2, 2])
def test_attacker_adapts_its_reach_until_it_keeps_its_share_of_the_weight(limit):
    attack, honest, reach = Aimed(Aim.parse("constant=1+reach=9+share=0.8+steer=adapt")), torch.eye(2), 0.0
    insider = Insider(lambda: np.array([1, 1, limit / max(reach, limit)]), 3, [2])
    for step in range(100):
        context = SimpleNamespace(honest=honest, slot=Slot(step), move_to=lambda to: to, steps=100, insider=insider)
        context.are_models = False
        reach = float((attack(context) - 0.5).norm() / 0.5**0.5)
    assert reach == pytest.approx(limit / 0.8, rel=0.01)


@pytest.mark.long
def test_attacker_that_adapts_holds_back_in_a_real_rule(watched):
    distances = watched("aimed=constant=1+reach=100+share=0.9+steer=adapt", 150)[1][100:]
    assert 0 < distances.mean() < 0.1 * watched("aimed=constant=1+reach=100", 150)[1][-50:].mean()


@pytest.mark.long
def test_attacker_that_does_not_steer_is_lowered(watched):
    assert watched("aimed=constant=1+reach=4", 60, "trimmed")[0][10:].max() < 0.5


def test_bursts_and_baits_have_their_lengths(watched):
    _, distances, _ = watched("aimed=constant=1+reach=4+start=0.5+bait=-0.1+burst=3+pause=2", 13)
    assert (distances > 0).tolist() == [True] * 9 + [False] * 2 + [True] * 2
    assert distances[:6].max() < 0.1 * distances[6]


@pytest.mark.parametrize("part", ["burst=5", "steer=both", "bait=1"])
def test_parameter_without_an_effect_is_refused(part):
    with raises("attack.invalid-parameter", match="has no effect without"):
        Aim.parse(f"constant=1+{part}")


def test_rival_stays_the_site_that_was_the_farthest_in_the_first_rounds():
    attack, honest = Aimed(Aim(rival=-1, reach=1)), torch.diag(torch.tensor([1.0, 3, 1, 1]))
    for step in range(40):
        honest[2, 2] += 9 * (step == 35)
        false = attack(SimpleNamespace(honest=honest, slot=Slot(step), move_to=lambda to: to, steps=40, insider=None))
    assert (false - honest.mean(0)).argmin() == 1


@pytest.mark.long
def test_attacker_that_withholds_splits_the_nodes_of_trimmed_and_frames_nobody(monkeypatch):
    aggregate, models, lowered = Averaging.aggregate, set(), set()

    def watching(self, step, vectors):
        aggregate(self, step, vectors)
        models.add(len({node.trainer.vector.numpy().tobytes() for node in self.nodes.values()}))
        lowered.update(*(np.flatnonzero(node.judge.accounts.factors < 0.3) for node in self.nodes.values()))

    monkeypatch.setattr(Averaging, "aggregate", watching)
    work = replace(long_adam(Path(), 1), optimizer=SGD, lr=0.03, steps=3000)
    attacked_model(work, 1, 1, ["huge", "withhold"], weighs=False, own={}, recipe="trimmed")
    assert max(models) > 1
    assert lowered <= {4}
