"""A network is outdated exactly if its members would compute something else today."""

import pytest

from p2pnode.legacy.upgrades import REVISION, upgraded

JUDGED, MASKS = {"rule": "judged-huber-mean"}, {"secure_aggregation": True}


def genesis(f=1, newton=False, **recipe):
    """Returns the values that the steps read, of a network that 1.2.0 has founded."""
    recipe = {"name": "consensus", "rule": None, "revision": 9, "patience_max": 600.0} | recipe
    return {"version": 2, "f": f, "recipe": recipe, "training": {"newton": newton, "steps": 100}}


@pytest.mark.parametrize(
    "old",
    [
        genesis(**JUDGED),
        genesis(0, **JUDGED),
        genesis(rule="arc+judged-huber-mean"),
        genesis(**MASKS),
        genesis(rule="huber-mean", codec="sparse"),
    ],
)
def test_judged_masked_and_sparse_networks_get_only_another_revision(old):
    assert (new := upgraded(old)) == old | {"recipe": old["recipe"] | {"revision": 10}}
    assert upgraded(upgraded(new)) is None


@pytest.mark.parametrize(
    "options",
    [JUDGED, {"rule": "huber-mean"}, MASKS, MASKS | {"f": 0}, MASKS | {"shared_noise": True, "outer_momentum": 0.5}],
)
def test_networks_that_take_inner_products_get_only_the_next_revision(options):
    old = genesis(revision=10, **options)
    assert (new := upgraded(old)) == old | {"recipe": old["recipe"] | {"revision": 11}}
    assert upgraded(new) is None


@pytest.mark.parametrize(
    "old",
    [
        genesis(newton=True, **MASKS),
        genesis(0, outer_momentum=0.0, **MASKS),
        genesis(shared_noise=True, **MASKS),
        genesis(name="trimmed", rule="judged-trimmed-mean"),
        genesis(name="trimmed", **JUDGED),
    ],
)
def test_other_networks_go_on_as_they_are(old):
    assert upgraded(old) is None


def test_unmasked_regression_gets_the_rounds_to_begin_anew():
    new = upgraded(genesis(newton=True, **JUDGED))
    assert (new["recipe"]["revision"], new["training"]["steps"]) == (10, 140)
    new = upgraded(new)
    assert (new["training"]["steps"], upgraded(new)) == (180, None)


def test_former_rule_takes_all_steps():
    between = upgraded(genesis(rule="sized-huber-mean", revision=8))
    assert (between, upgraded(upgraded(between))) == (genesis(**JUDGED), genesis(revision=REVISION, **JUDGED))
