"""Attackers use all the room that shared noise gives them, and only a coin that they cannot foresee stops them."""

from typing import NamedTuple

import numpy as np
import pytest

from p2pnode.masking import coin
from p2pnode.testbed.attacks.byzantine_node import byzantine
from p2pnode.testbed.experiments.grid import Options, TrialSettings
from p2pnode.testbed.simulation.rounds import network
from p2pnode.testbed.simulation.rounds.noise import NoiseChecker
from p2pnode.testbed.simulation.sweep import Sweep, run_one
from p2pnode.testbed.simulation.trial import perform
from tests.loopback import found_network

LIAR = 4
SHARED = {"secure_aggregation": True, "shared_noise": True}
PRIVATE = {"privacy": 8, "noise_multiplier": 3, "clip": 0.3, "momentum": 0, "lr_cooldown": 0.5, "local_batch": 8}


class Added(NamedTuple):
    """The attacker's parts of a sum, relative to their bounds."""

    gradient: np.ndarray
    noise: np.ndarray
    turned: np.ndarray


@pytest.fixture
def added(monkeypatch):
    seen, terms = [], NoiseChecker._terms

    def record(checker, me, slot, payload, unmasked):
        scheme, result = checker.scheme, terms(checker, me, slot, payload, unmasked)
        if payload.place.origin == LIAR:
            g, z, (most_g, most_z) = unmasked.x[scheme.update], unmasked.x[scheme.noise], scheme.shares.radii
            seen.append(Added(g / most_g, z / most_z, (result[0] - g) / most_z))
        return result

    monkeypatch.setattr(NoiseChecker, "_terms", record)
    return seen


def run(attack, steps=1):
    """With random vectors of 1,000 entries, on links so fast that the attacker is in time."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("p2pnode.testbed.simulation.learners.LENGTH", 1000)
        patch.setattr(network, "LENGTH", 1000)
        patch.setattr(network, "SPEEDS", (network.TIMELY,))
        patch.setattr(network.RoundNetwork, "_troubles", ("",))
        attacks, options = (tuple(attack.split(",")),), tuple(SHARED.items())
        assert not run_one(
            Sweep(5, 1, 1, "consensus", attacks, ("random",), steps, options=options).checked(), 0
        ).broken


@pytest.mark.long
def test_attacks_on_vectors_fill_both_bounds_in_one_direction(added):
    run("ipm,alie=search,huge,zero", 4)
    assert [one.gradient @ one.noise for one in added] == pytest.approx([1, 1, 1, 0], abs=0.01)


@pytest.mark.long
def test_invalid_updates_do_not_count(added):
    run("nan,wrong-length", 2)
    assert not added


@pytest.mark.long
def test_attacker_on_data_fills_both_bounds_in_a_trial(added):
    settings = TrialSettings(
        recipe="consensus", nodes=5, byzantine=1, attack="label-flip", steps=1, options=Options(**SHARED), **PRIVATE
    )
    training = settings.trial().training()
    assert (training.noise_multiplier, training.lr_cooldown) == (3, 0.5)
    assert perform(settings.trial()).violations is None
    assert [one.gradient @ one.noise for one in added] == pytest.approx([1], abs=0.01)


def test_real_attacker_on_data_changes_its_payloads_and_a_victim_of_poisons_does_not(tmp_path):
    recipe, training = {"name": "consensus", **SHARED}, {"task": "digits", **PRIVATE}
    _, (home, *_) = found_network(tmp_path, 3, recipe=recipe, training=training)
    cases = [("label-flip", []), ("poison", ["node0"]), ("poison", [])]
    assert [byzantine(home, [attack], liars).tamper is None for attack, liars in cases] == [False, False, True]


@pytest.mark.long
def test_kinds_of_false_noise_take_turns(added):
    run("sign-flip,no-noise,aimed-noise,noise-spike", 3)
    none, aimed, spike = added
    assert not none.noise.any()
    assert aimed.noise @ aimed.gradient > 0.99
    assert spike.noise[spike.noise != 0].tolist() == [-1]


@pytest.mark.long
def test_false_noise_opposes_an_honest_gradient(added):
    run("aimed-noise", 2)
    trained = [one for one in added if one.gradient.any()]
    assert trained
    assert all(one.gradient.min() >= 0 and one.noise @ one.gradient < -0.99 for one in trained)


@pytest.mark.long
def test_attacker_on_the_protocol_keeps_honest_noise(added):
    run("steer-coin,false-seeds")
    ((gradient, noise, _),) = added
    assert 0.7 < np.linalg.norm(noise) < 0.85, "√d of √d + 10 deviations"
    assert abs(gradient @ noise) < 0.1


@pytest.mark.long
@pytest.mark.parametrize(("is_foreseeable", "kept"), [(False, 0), (True, 1)])
def test_noise_keeps_its_aim_only_under_a_coin_that_the_attacker_can_compute(added, monkeypatch, is_foreseeable, kept):
    if is_foreseeable:  # of one share that the attacker holds; the checker takes that coin for the true one
        toss = NoiseChecker._toss
        monkeypatch.setattr(coin, "toss", lambda shares, updates: next(iter(shares)))
        monkeypatch.setattr(NoiseChecker, "_toss", lambda *given: (shares := toss(*given)[0], shares[0]))
    run("sign-flip,foresee-coin", 2)
    assert [one.gradient @ one.turned for one in added] == pytest.approx([kept] * 2, abs=0.15)
