"""`plan` proposes only what saves time and costs no accuracy."""

from dataclasses import replace

import pytest

from p2pnode.config.genesis import Training
from p2pnode.config.recipe import build_recipe
from p2pnode.protocols.committee import Committee
from p2pnode.testbed.planning.cost_model import Calibration, Workload, step_seconds
from p2pnode.testbed.planning.proposal import EXCHANGES_MIN, LOCAL_STEPS_MAX, propose

COMMITTEE = Committee(5, 1)
MACHINE = Calibration(
    gradient=0.02,
    aggregating={("judged-trimmed-mean", 5): 0.002, ("mean", 4): 0.001},
    signing=1e-4,
    checking=1e-4,
    hashing=1e-9,
    carrying=1e-9,
    message=1e-5,
    evaluation=0.0,
    cores=2.0,
)
NETWORK = Workload(COMMITTEE, build_recipe("trimmed", COMMITTEE), 400_000, 1024, 0)
TRAINING = Training(task="digits", steps=1024, local_batch=32, momentum=0.9, lr=0.05, lr_decay_every=0)


def test_slower_links_need_more_local_steps_and_then_shorter_vectors():
    machine = replace(MACHINE, aggregating=dict.fromkeys(NETWORK.aggregations, 0.0), hashing=0.0, carrying=0.0)
    found = [propose(NETWORK, TRAINING, machine, link) for link in (1e12, 1e9, 1e8, 1e7)]
    local_steps = [1 if proposal is None else proposal.settings["local_steps"] for proposal in found]
    assert local_steps == sorted(local_steps)
    assert local_steps[0] < local_steps[-1] == LOCAL_STEPS_MAX
    assert "wire" not in found[1].settings
    assert found[-1].settings["wire"] == "float16"


def test_forecast_of_the_proposal_is_that_of_the_same_settings():
    proposal = propose(NETWORK, TRAINING, MACHINE, None)
    chosen = {name: proposal.settings[name] for name in ("local_steps", "steps")}
    recipe = build_recipe("trimmed", COMMITTEE, local_steps=chosen["local_steps"])
    machine = replace(MACHINE, gradient=chosen["local_steps"] * MACHINE.gradient)
    seconds = chosen["steps"] * step_seconds(replace(NETWORK, recipe=recipe, steps=chosen["steps"]), machine, None)
    assert proposal.seconds == pytest.approx(seconds)
    assert proposal.ratio == pytest.approx(seconds / (1024 * step_seconds(NETWORK, MACHINE, None)))
    assert proposal.ratio < 0.9
    assert chosen["local_steps"] * chosen["steps"] == 1024


@pytest.mark.parametrize(("steps", "most"), [(EXCHANGES_MIN, 1), (2 * EXCHANGES_MIN, 2), (5 * EXCHANGES_MIN, 4)])
def test_short_runs_get_few_local_steps(steps, most):
    proposal = propose(replace(NETWORK, steps=steps), TRAINING, MACHINE, 1e6)
    assert proposal.settings.get("local_steps", 1) == most


def test_learning_rate_falls_after_as_many_gradients():
    proposal = propose(NETWORK, TRAINING.model_copy(update={"lr_decay_every": 64}), MACHINE, None)
    assert proposal.settings["lr_decay_every"] == 64 // proposal.settings["local_steps"]
    falling_each_time = TRAINING.model_copy(update={"lr_decay_every": 1})
    assert propose(NETWORK, falling_each_time, MACHINE, None) is None


@pytest.mark.parametrize("choice", [{"local_steps": 2}, {"slices": 2}, {"staleness": 1}])
def test_settings_that_say_how_often_to_exchange_the_model_stay(choice):
    network = replace(NETWORK, recipe=build_recipe("trimmed", COMMITTEE, **choice))
    assert propose(network, TRAINING, MACHINE, 1e6) is None


def test_recipes_that_also_exchange_gradients_get_no_proposal():
    assert propose(replace(NETWORK, recipe=build_recipe("jungle-rb", COMMITTEE)), TRAINING, MACHINE, 1e6) is None


def test_large_networks_form_circles_unless_too_many_may_lie():
    for f, circles in ((55, True), (200, False)):
        committee = Committee(1000, f)
        network = replace(NETWORK, committee=committee, recipe=build_recipe("trimmed", committee))
        machine = replace(MACHINE, aggregating=dict.fromkeys(network.aggregations, 0.1))
        settings = propose(network, TRAINING, machine, 1e8).settings
        assert ("recipe", "circles") in settings.items() if circles else "recipe" not in settings


@pytest.mark.parametrize("small", [{"lr": 2e-5}, {"lr_decay_every": 4}, {"clip": 1e-3}, {"task": "own"}])
def test_no_short_wire_is_proposed_where_updates_may_be_small(small):
    assert "wire" not in propose(NETWORK, TRAINING.model_copy(update=small), MACHINE, 1e6).settings
