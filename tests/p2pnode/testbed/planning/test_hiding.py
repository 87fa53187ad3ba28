from dataclasses import replace

import pytest

from p2pnode.config.genesis import Training
from p2pnode.config.recipe import build_recipe
from p2pnode.protocols.committee import Committee
from p2pnode.testbed.planning.cost_model import OUTER_STEP, Calibration, Workload, exchange_seconds, step_seconds
from p2pnode.testbed.planning.hiding import propose_overlap
from p2pnode.testbed.planning.proposal import EXCHANGES_MIN

COMMITTEE = Committee(4, 1)
MACHINE = Calibration(3.0, {(OUTER_STEP, 4): 0.3}, 1e-4, 1e-4, 1e-9, 1e-9, 1e-5, 0.0, 2.0)
NETWORK = Workload(COMMITTEE, build_recipe("consensus", COMMITTEE, local_steps=10), 20_000_000, 200, 0)
TRAINING = Training(steps=200, local_batch=32, momentum=0.9, lr=0.05, lr_decay_every=50)


def test_proposed_round_trains_twice_as_long_as_its_exchange_and_needs_no_further_proposal():
    proposal = propose_overlap(NETWORK, TRAINING, MACHINE, 1e8)
    local_steps, rounds = proposal.settings["local_steps"], proposal.settings["steps"]
    assert 0 <= 0.3 * local_steps - 2 * exchange_seconds(NETWORK, MACHINE, 1e8) < 0.3
    assert 0 <= rounds * local_steps - 2000 < local_steps
    assert proposal.settings["lr_decay_every"] == 500 // local_steps
    assert proposal.seconds == pytest.approx(2000 * 0.3, rel=0.02)
    recipe = build_recipe("consensus", COMMITTEE, local_steps=local_steps, overlap=proposal.settings["overlap"])
    network, machine = replace(NETWORK, recipe=recipe, steps=rounds), replace(MACHINE, gradient=0.3 * local_steps)
    assert proposal.seconds == pytest.approx(rounds * step_seconds(network, machine, 1e8))
    assert propose_overlap(network, TRAINING, machine, 1e8) is None


def test_slow_link_leaves_enough_rounds():
    assert propose_overlap(NETWORK, TRAINING, MACHINE, 1e6).settings["steps"] == EXCHANGES_MIN


def test_nothing_is_proposed_for_a_short_exchange_or_a_shared_machine():
    assert propose_overlap(NETWORK, TRAINING, replace(MACHINE, gradient=300.0), 1e8) is None
    assert propose_overlap(NETWORK, TRAINING, MACHINE, None) is None


@pytest.mark.parametrize(("name", "hidden_steps"), [("trimmed", 5), ("consensus", 9)])
def test_overlap_hides_the_steps_that_run_ahead_of_a_long_exchange(name, hidden_steps):
    recipe = build_recipe(name, committee := Committee(5, 1), local_steps=10, overlap=True)
    overlapping = replace(NETWORK, committee=committee, recipe=recipe)
    plain = replace(overlapping, recipe=replace(recipe, overlap=False))
    machine = replace(MACHINE, aggregating=dict.fromkeys(plain.aggregations, 0.3))
    saved = step_seconds(plain, machine, 1e7) - step_seconds(overlapping, machine, 1e7)
    assert saved == pytest.approx(hidden_steps * machine.gradient / 10, rel=0.01)
