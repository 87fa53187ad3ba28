"""A policy refuses what protects less than it demands. A change that it would refuse is also told as a weakening."""

import itertools

import pytest

from p2pnode.config.settings import check
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.config.site.policy import policy_of, violations
from p2pnode.config.site.weakening import weakened
from p2pnode.node.membership.network_creation import MemberSpec, build_genesis, genesis_of
from tests.raising import raises

SITE = {"name": "site0", "listen": "h:1"}
NO_POLICY = NodeConfig(**SITE)
AGE = {"name": "age", "centre": 50.0, "scale": 10.0}
TABLE = {"target": {"name": "ill", "categories": ["no", "yes"]}, "columns": [AGE], "statistics": "schema"}


def cards():
    places = [MemberSpec(f"site{i}", f"127.0.0.1:{7000 + i}", {}) for i in range(8)]
    training = {"steps": 6, "local_batch": 16, "momentum": 0.0, "lr": 0.05}
    return [member.model_dump() for member in build_genesis(places, {"f": 0, "training": training})[0].members]


CARDS, OTHER_KEYS = cards(), cards()


def network(*, members=CARDS, n=7, f=1, masks=True, t=2, privacy=2.0, delta=1e-6, schema=None, balance=False, **top):
    training = {"task": "table", "steps": 6, "local_batch": 16, "momentum": 0.0, "lr": 0.05, "balance": balance}
    training |= {"privacy": privacy, "delta": privacy and delta, "data": TABLE | (schema or {})}
    recipe = {"name": "consensus", "secure_aggregation": masks, "collusion": t if masks else None}
    training |= {"class_shares": "agreed"} if balance else {}
    return genesis_of({"f": f, "recipe": recipe, "training": training, "score_every": 0, **top}, members[:n])


CHANGES = {
    "masks": ({"masks": False}, "masks"),
    "collusion": ({"t": 1}, None),
    "noise": ({"privacy": None}, "epsilon"),
    "epsilon": ({"privacy": 2.5}, "epsilon"),
    "delta": ({"delta": 1e-5}, "delta"),
    "encryption": ({"vectors": "plain"}, None),
    "scores": ({"score_every": 2}, None),
    "f": ({"f": 0}, "f"),
    "members-added": ({"n": 8}, None),
    "keys": ({"members": OTHER_KEYS}, None),
    "columns": ({"schema": {"group": "hiv"}}, "columns"),
    "header": ({"schema": {"header": ["ill", "age"]}}, "header"),
}
"""By the code of its note: a change, and the code with which the policy of the first network refuses it."""


def codes(found):
    return {one.code.partition(".")[2] for one in found}


@pytest.fixture(scope="module")
def first():
    return network()


@pytest.fixture(scope="module")
def policy(first):
    return NodeConfig(**SITE, **policy_of(first, NO_POLICY))


@pytest.mark.long
def test_each_change_and_each_pair_is_told_and_refused_by_its_codes(first, policy):
    for names in (*itertools.combinations(CHANGES, 1), *itertools.combinations(CHANGES, 2)):
        changes = [CHANGES[name][0] for name in names]
        if len(names) == 2 and (changes[0].keys() & changes[1].keys() or names in MASKED_BY_THE_FIRST):
            continue
        after = network(**{key: value for one in changes for key, value in one.items()})
        assert codes(weakened(first, after, NO_POLICY)) == set(names)
        assert codes(violations(policy, after)) == {CHANGES[name][1] for name in names} - {None}
        assert not list(violations(NO_POLICY, after))


MASKED_BY_THE_FIRST = {("masks", "collusion"), ("noise", "delta")}


def test_equal_and_stronger_networks_pass_in_silence(first, policy):
    renamed = {"columns": [AGE | {"name": "AGE"}]}
    for after in (first, network(seed=1, privacy=1.0, delta=1e-7), network(schema=renamed)):
        assert [*violations(policy, after), *weakened(first, after, policy)] == []
    assert (policy_of(first, policy), policy_of(network(privacy=1.0), policy)) == ({}, {"epsilon_max": 1.0})


def test_new_statistics_labels_and_lost_members_are_told():
    agreed = {"statistics": "agreed", "columns": [{"name": "age"}]}
    before, after = network(privacy=None, n=8), network(privacy=None, schema=agreed, balance=True)
    assert codes(weakened(before, after, NO_POLICY)) == {"statistics", "labels", "members-gone"}


def test_site_that_shares_no_scores_is_not_told_of_them(first):
    assert weakened(first, network(score_every=2), NodeConfig(**SITE, share_scores=False)) == []


def test_delta_alone_would_limit_nothing():
    with raises("settings.invalid", match=r"delta_max .*epsilon_max"):
        check(NodeConfig, SITE | {"delta_max": 1e-6}, "node.toml")


def test_shared_noise_weakens_own_noise_and_meets_a_policy_only_if_the_owner_trusts_it(first, policy):
    values = first.model_dump()
    values["recipe"] |= {"shared_noise": True}
    values["training"] |= {"noise_multiplier": 3.0, "clip": 0.2}
    shared = genesis_of(values, CARDS[:7])
    assert codes(weakened(first, shared, NO_POLICY)) == codes(violations(policy, shared)) == {"shared-noise"}
    trusting = NodeConfig(**SITE, **policy_of(shared, NO_POLICY))
    assert [*violations(trusting, shared), *violations(trusting, first), *weakened(shared, first, NO_POLICY)] == []
