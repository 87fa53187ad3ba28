import json

import pytest

from p2pnode.config.genesis import Genesis
from p2pnode.config.recipe import build_recipe, require_own_local_steps
from p2pnode.config.recipe_templates import RECIPES
from p2pnode.protocols.committee import Committee
from p2pnode.training.tasks.registry import TASKS
from tests.loopback import found_network
from tests.raising import raises


@pytest.mark.parametrize(
    ("option", "code"),
    [
        ({"broadcast": "plain"}, "conflict.broadcast.asynchronous"),
        ({"rounds": 2}, "conflict.sub-rounds.asynchronous"),
        ({"gather": "all"}, "conflict.gather.asynchronous"),
        ({"redundancy": 1}, "conflict.redundancy.asynchronous"),
        ({"placement": "update"}, "conflict.placement.asynchronous"),
        ({"wire": "int8"}, "conflict.wire.asynchronous"),
        ({"staleness": 1}, "conflict.staleness.asynchronous"),
        ({"slices": 2}, "conflict.slices.asynchronous"),
        ({"circle": 4}, "conflict.circle.asynchronous"),
        ({"rule": "krum"}, "rule.not-reproducible"),
        ({"rule": "bucketing+median"}, "rule.not-reproducible"),
        ({"codec": "int3"}, "settings.unknown-name"),
        ({"patience_max": 4}, "option.patience-max-too-short"),
    ],
)
def test_senseless_option_is_refused_by_name(option, code):
    with raises(code, match=rf"{next(iter(option))}\b"):
        build_recipe("consensus", Committee(7, 1), **option)


@pytest.mark.parametrize(
    ("option", "code"),
    [
        ({"codec": "int4"}, "conflict.codec.rounds"),
        ({"outer_lr": 1.0}, "conflict.outer-lr.rounds"),
        ({"outer_momentum": 0.0}, "conflict.outer-momentum.rounds"),
    ],
)
def test_other_recipes_refuse_its_options(option, code):
    with raises(code, match="--recipe consensus"):
        build_recipe("monna", Committee(7, 1), **option)


@pytest.mark.parametrize(
    ("fits", "refused", "f", "code"),
    [(4, 3, 1, "recipe.f-too-large"), (7, 6, 2, "recipe.f-too-large"), (128, 129, 0, "recipe.too-many-members")],
)
def test_sizes_of_a_network(fits, refused, f, code):
    assert build_recipe("consensus", Committee(fits, f)).consensus is not None
    with raises(code):
        build_recipe("consensus", Committee(refused, f))


@pytest.mark.parametrize(
    ("recipe", "training", "code"),
    [
        ({"rule": "nnm+median"}, {}, "conflict.average-samples.rule"),
        ({}, {"privacy": 3.0}, "conflict.average-samples.privacy"),
    ],
)
def test_weights_are_refused_where_they_would_be_ignored_or_leak(tmp_path, recipe, training, code):
    with raises(code, match="--average-samples"):
        found_network(
            tmp_path, 1, recipe={"name": "consensus", **recipe}, training={"average_samples": 9.0, **training}
        )


@pytest.mark.parametrize(
    ("recipe", "steps", "code"),
    [("consensus", 11, "recipe.too-many-local-steps"), ("ce", 2, "recipe.local-steps-fixed")],
)
def test_own_local_steps_are_refused_where_they_would_be_ignored(recipe, steps, code):
    with raises(code, match=f"local_steps = {steps}"):
        require_own_local_steps(steps, build_recipe(recipe, Committee(4, 1)))


@pytest.mark.parametrize(("chosen", "expected"), [(None, (0.9, 0.075)), (0.99, (0.99, 0.0075))])
def test_built_in_tasks_momentum_fits_into_a_round_unless_chosen(chosen, expected):
    schedule = TASKS["mnist"].schedule(RECIPES["consensus"], {"momentum": chosen})
    assert (schedule["momentum"], schedule["lr"]) == expected


@pytest.mark.parametrize(
    ("chosen", "new", "old"),
    [(None, (5, 600), (5, 5)), (7.0, (7, 600), (7, 7)), (900.0, (900, 900), (900, 900)), (0.0, (0, 0), (0, 0))],
)
def test_patience_grows_only_in_a_new_genesis_and_also_if_raised(tmp_path, chosen, new, old):
    def patience(values):
        recipe = Genesis.checked(values, "genesis").resolved_recipe
        return recipe.patience_s, recipe.patience_max_s

    values = json.loads(found_network(tmp_path, 1, recipe={"name": "consensus", "patience": chosen})[0].text)
    assert patience(values) == new
    del values["recipe"]["patience_max"]
    assert patience(values) == old


def test_new_genesis_names_its_rule(tmp_path):
    values = json.loads(found_network(tmp_path, 1, recipe={"name": "consensus"})[0].text)
    assert values["recipe"]["rule"] == "judged-huber-mean"


@pytest.mark.parametrize("name", ["consensus", "trimmed"])
def test_new_genesis_states_the_revision_and_a_later_one_is_refused(tmp_path, name):
    values = json.loads(found_network(tmp_path, 1, recipe={"name": name})[0].text)
    assert values["recipe"]["revision"] == 11
    values["recipe"]["revision"] = 12
    with raises("settings.invalid", match="upgrade p2pnode"):
        Genesis.checked(values, "genesis")


@pytest.mark.parametrize(("f", "balance", "floor"), [(1, True, None), (2, False, None), (2, True, 0.05)])
def test_only_a_new_balanced_genesis_with_colluders_states_a_floor(tmp_path, f, balance, floor):
    new = found_network(tmp_path, 7, f, recipe={"name": "consensus"}, training={"balance": balance})[0]
    values = json.loads(new.text)
    assert values["training"].pop("balance_floor", None) == floor
    assert json.loads(Genesis.checked(values, "genesis").text) == values
