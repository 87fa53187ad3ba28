"""Opinions become verdicts, verdicts become weights, and the accounts record who was lowered."""

from typing import get_args

import numpy as np
import pytest

from p2pnode.aggregation.gradient_sizes import CODES_PER_OCTAVE
from p2pnode.config.recipe import build_recipe
from p2pnode.defence.stages.accounts import (
    FACTOR_MIN,
    Accounts,
    Cause,
    factors_of,
    lowered_prior,
    opinions_of,
    verdict,
)
from p2pnode.defence.stages.members import capped_weights
from p2pnode.errors import ConfigError
from p2pnode.protocols.committee import Committee
from tests.p2pnode.defence.network import FLAT, Network, direction, pulling
from tests.raising import raises

CAUSES = get_args(Cause)


def opinions(factors, cause="length"):
    return opinions_of(np.where(np.c_[[one == cause for one in CAUSES]], factors, 1.0))


@pytest.mark.parametrize("cause", CAUSES)
def test_opinion_keeps_the_smallest_factor_and_its_cause(cause):
    factors, accounts = np.array([0, *np.geomspace(FACTOR_MIN, 1, 20), 7]), Accounts()
    stated = factors_of(codes := opinions(factors, cause))
    assert abs(np.log2(stated / factors.clip(FACTOR_MIN, 1))).max() <= 0.501 / CODES_PER_OCTAVE
    assert not codes[-2:].any()
    accounts.enter(range(len(codes)), stated, codes)
    assert {one.cause for one in accounts.lowered().values()} == {cause}


@pytest.mark.parametrize("f", [1, 2, 3])
def test_any_f_false_opinions_leave_each_verdict_among_the_honest_ones(f):
    random = np.random.default_rng(f)
    for _ in range(200):
        honest = random.integers(0, 256, (random.integers(f + 1, 3 * f + 2), 6), np.uint8)
        false = random.choice(np.uint8([0, 255, *honest[0]]), (f, 6))
        factors = factors_of(verdict(dict(enumerate(random.permutation([*honest, *false])))))
        assert (factors_of(honest).min(axis=0) <= factors).all()
        assert (factors <= factors_of(honest).max(axis=0)).all()


@pytest.mark.parametrize("f", range(1, 6))
def test_no_verdicts_give_f_members_more_than_their_share_of_a_bare_majority(f):
    random = np.random.default_rng(f)
    for _ in range(400):
        q = random.integers(2 * f + 1, 4 * f + 4)
        prior = capped_weights([int(10**one) for one in random.uniform(0, random.choice([0.3, 2, 18]), q)], f)
        verdicts = random.choice(np.uint8([0, 255, *random.integers(256, size=random.integers(5))]), q)
        weights = lowered_prior(prior, verdicts, f)
        assert weights.min() > 0
        assert weights.sum() == pytest.approx(1)
        assert np.sort(weights)[-f:].sum() <= f / (2 * f + 1) + 1e-12


def test_weights_follow_the_verdicts_where_no_member_gets_too_heavy():
    prior, factors = capped_weights([4, 3, 3, 3, 2], 1), np.array([0.25, 1, 0.5, 1, 1])
    assert lowered_prior(prior, opinions(factors), 1) == pytest.approx(prior * factors / (prior @ factors))


@pytest.mark.parametrize(("q", "f"), [(3, 1), (5, 2), (4, 0)])
def test_round_of_a_bare_majority_or_without_attackers_lowers_nobody(q, f):
    assert lowered_prior(np.full(q, 1 / q), opinions([0.1] + [1] * (q - 1)), f) == pytest.approx(1 / q)


def test_record_has_only_the_rounds_that_took_much_weight():
    accounts = Accounts()
    for factor, cause in ((0.1, "sway"), (0.3, "work"), (0.9, "drift")):
        accounts.enter([1, 3], np.array([0.9, factor]), opinions([0.9, factor], cause))
    accounts.enter([0, 1], np.ones(2), opinions([1, 1]))
    assert accounts.lowered() == {3: (1, 2, pytest.approx(0.2), "work")}
    assert accounts.factors[:4].tolist() == [1, 1, 1, 0.9]


def test_accounts_follow_their_names_through_a_change_of_members():
    old = Network(names="abcde").run(20, pulling(direction(FLAT))).model.accounts
    moved, removed = (Accounts(names) for names in ("xbayde", "xbcde"))
    moved.table[:] = removed.table[:] = old.table
    assert (moved.lowered(), removed.lowered()) == ({2: old.lowered()[0]}, {})
    following = Network(6, names="xbayde")
    following.model.accounts.table[:] = old.table
    assert following.run(1).model.accounts.lowered().keys() == {2}


def test_recipes_without_a_common_model_refuse_the_rule():
    with pytest.raises(ConfigError, match="its memory needs a common model"):
        build_recipe("trimmed", Committee(5, 1), rule="clip+judged-huber")


def test_rule_is_refused_after_a_mixing_of_the_members():
    with raises("rule.mixes-members", match="cannot tell them apart"):
        Network(rule="arc+nnm+judged-huber")
