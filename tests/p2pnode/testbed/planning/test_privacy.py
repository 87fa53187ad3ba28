import math

import pytest

from p2pnode.config.genesis import Training
from p2pnode.config.recipe import build_recipe
from p2pnode.protocols.committee import Committee
from p2pnode.testbed.planning.privacy import privacy_plan
from p2pnode.training.differential_privacy.accountant import noise_multiplier

pytestmark = pytest.mark.long


SAMPLES, DIMENSION = 60, 700


def planned(rule="trimmed-mean", samples=SAMPLES, f=2, **training):
    committee = Committee(9, f)
    recipe = build_recipe("trimmed", committee, rule=rule, guarded=False)
    schedule = Training(**{"steps": 6, "local_batch": 8, "momentum": 0.9, "lr": 0.1, "privacy": 16.0} | training)
    return {name: one.value for name, one in privacy_plan(schedule, recipe, committee, DIMENSION, samples).items()}


def test_least_batch_meets_the_variance_to_norm_condition_and_one_less_does_not():
    """For minimum-diameter averaging the limit is the (n−f)/(√8·f) of arXiv 2102.08166, here of the n−f gathered."""
    plan = planned("minimum-diameter")
    assert plan["limit"] == pytest.approx((7 - 2) / (math.sqrt(8) * 2))
    for batch, meets in ((plan["batch"], True), (plan["batch"] - 1, False)):
        noise = noise_multiplier(16.0, 1e-5, batch / SAMPLES, 6)
        ratio = math.sqrt(DIMENSION) * noise / batch * math.sqrt(0.1 / 1.9)
        assert (ratio <= plan["limit"]) is meets
        assert planned("minimum-diameter", local_batch=batch)["ratio"] == pytest.approx(ratio)
    assert plan["batch_undefended"] < plan["batch"]


def test_missing_samples_are_counted_where_no_batch_suffices():
    plan = planned(privacy=1.0)
    assert plan["batch"] is None
    assert plan["samples"] > SAMPLES
    enough = planned(privacy=1.0, samples=plan["samples"])["batch"]
    assert 0.9 * plan["samples"] <= enough <= plan["samples"]


def test_slices_leave_only_constants_that_add_up():
    committee, schedule = Committee(9, 2), Training(steps=6, local_batch=8, momentum=0.9, lr=0.1, privacy=16.0)
    recipe = build_recipe("trimmed", committee, rule="minimum-diameter", guarded=False, slices=2)
    assert "limit" not in privacy_plan(schedule, recipe, committee, DIMENSION, SAMPLES)


def test_unknown_limit_is_left_out_and_an_infinite_one_is_not():
    assert planned("caf").keys() == {"noise", "ratio", "batch_undefended", "aimed"}
    assert planned("mean", f=0)["limit"] == math.inf


def test_attacker_may_aim_the_length_of_a_noisy_update():
    plan = planned()
    assert plan["aimed"] == pytest.approx(math.hypot(1, plan["ratio"]))
    assert planned(privacy=1.0)["aimed"] > plan["aimed"]
    assert "aimed" not in planned("mean", f=0)


def test_masked_rounds_have_no_limit_and_their_local_steps_average_the_noise():
    committee, schedule = Committee(5, 1), Training(steps=6, local_batch=8, momentum=0.0, lr=0.1, privacy=3.0)
    recipe = build_recipe("consensus", committee, secure_aggregation=True, local_steps=4)
    plan = privacy_plan(schedule, recipe, committee, DIMENSION, SAMPLES)
    assert "limit" not in plan
    assert plan["aimed"].value == pytest.approx(math.hypot(1, plan["ratio"].value / 2))
