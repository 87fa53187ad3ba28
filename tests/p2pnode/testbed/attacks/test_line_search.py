"""The line search must find stronger factors than the given ones, also on sampled coordinates."""

from dataclasses import replace
from types import SimpleNamespace

import numpy as np
import pytest
import torch

from p2pnode.aggregation import aggregate
from p2pnode.protocols.header import Slot
from p2pnode.testbed.attacks import line_search as search
from p2pnode.testbed.attacks.line_search import (
    EVALUATIONS,
    SAMPLE,
    along,
    coordinates,
    displacement,
    line_search,
    longest_own,
    searched_a_little,
    searched_fan,
    searched_inner_product,
    strongest,
    uses_distances,
)
from p2pnode.testbed.attacks.vector_attacks import (
    ALIE_Z,
    AttackContext,
    a_little_is_enough,
    fan,
    inner_product_manipulation,
    paper_z,
    spread,
)

pytestmark = pytest.mark.long


RULES = ("mean", "median", "trimmed-mean", "nearest-neighbour", "minimum-diameter")


def context(rule, n=16, f=3, d=200, seed=0, rows=None, slot=None, **known):
    honest = 0.5 + torch.randn(rows or n - f, d, generator=torch.Generator().manual_seed(seed))
    honest *= 1 + torch.rand(d, generator=torch.Generator().manual_seed(seed + 1))
    members = tuple(range(len(honest)))
    known = {"byzantine": f, "generator": torch.Generator()} | known
    return AttackContext(honest, members, slot or Slot(3), n, f, rule=rule, **known)


def moved(one, false):
    """Distance from the honest mean to the aggregate of n−f vectors, f of them false."""
    vectors = torch.vstack([one.honest[: one.n - one.f - one.byzantine], *[false] * one.byzantine])
    return float((aggregate(one.rule, vectors, f=one.f, own=0) - one.honest.mean(0)).norm())


@pytest.mark.parametrize("top", [0.0, 0.3, 1.0, 4.7, 60.0])
def test_line_search_finds_the_top_of_a_hill(top):
    points = []
    found = line_search(lambda x: points.append(x) or -abs(x - top))
    assert found == pytest.approx(top, abs=0.15 + 0.1 * top)
    assert (len(points), points[0], points[1]) == (EVALUATIONS, 0.0, 1.0)
    assert min(points) >= 0


@pytest.mark.parametrize("seed", range(30))
def test_line_search_never_ends_below_its_start(seed):
    heights = np.random.default_rng(seed)
    seen = {}
    assert seen.setdefault(line_search(lambda x: seen.setdefault(x, heights.normal())), -np.inf) == max(seen.values())
    assert line_search(lambda x: 0.0) == 0
    assert line_search(lambda x: x) == 2 ** (EVALUATIONS - 1) - 1, "steps double while they gain"


@pytest.mark.parametrize("rule", RULES)
@pytest.mark.parametrize("seed", range(3))
def test_searched_factors_are_at_least_as_strong_as_given_ones(rule, seed):
    one = context(rule, seed=seed)
    false = searched_a_little(one)
    for z in (0.0, paper_z(one.n, one.f), ALIE_Z, -ALIE_Z):
        assert moved(one, false) >= 0.998 * moved(one, a_little_is_enough(one.honest, z)), z
    for z in (0.25, 0.5, 1.0, 2.0, 4.0):  # a rule that suddenly drops distant vectors is hard to search
        assert moved(one, false) >= 0.9 * moved(one, a_little_is_enough(one.honest, z)), z
    mean, std = spread(one.honest)
    ratio = (mean - false) / std
    assert (ratio - ratio.mean()).abs().max() < 1e-3 * (1 + ratio.mean().abs()), "the same z everywhere"
    false = searched_inner_product(one)
    for epsilon in (-1.0, 0.1, 0.5, 1.0, 2.0):
        assert moved(one, false) >= 0.999 * moved(one, inner_product_manipulation(one.honest, epsilon)), epsilon


def test_strongest_attack_moves_the_aggregate_the_farthest():
    attacks = [lambda s: s.honest.mean(0), lambda s: a_little_is_enough(s.honest, 1.0), lambda s: -s.honest.mean(0)]
    for rule in RULES:
        one = context(rule)
        assert moved(one, strongest(attacks)(one)) == max(moved(one, attack(one)) for attack in attacks)
    assert torch.equal(strongest(attacks[:1] * 2)(one), one.honest.mean(0))


@pytest.mark.parametrize("rule", RULES)
def test_displacement_equals_that_of_a_real_aggregate(rule):
    one = context(rule)
    mean, std = spread(one.honest)
    false = mean - 0.7 * std
    assert displacement(one, false) == pytest.approx(moved(one, false), rel=1e-6)
    assert along(one, -std)(0.7) == pytest.approx(moved(one, false), rel=1e-4)
    for value in (torch.inf, torch.nan):
        assert displacement(one, torch.full((200,), value)) == 0, "receivers drop it"
    assert searched_a_little(context(rule, rows=2)).isfinite().all(), "known vectors replace unknown ones"


def test_more_byzantine_than_honest_members_are_possible():
    one = context("mean", n=5, f=1, byzantine=4, rows=1)
    assert displacement(one, one.honest[0]) == pytest.approx(0, abs=1e-5)


def test_rule_by_coordinate_receives_the_model_as_centre(monkeypatch):
    centres = []

    def rule(_rule, rows, *, f, own, centre, basis=None):
        centres.append(centre)
        return rows[own].abs()

    monkeypatch.setattr(search, "find", lambda _: SimpleNamespace(wants_centre=True, rotates=False))
    monkeypatch.setattr(search, "aggregate", rule)
    model = torch.arange(200.0)
    known, unknown = context("by coordinate", centre=model), context("by coordinate")
    displacement(known, model)
    displacement(unknown, model)
    along(known, model)(1.0)
    assert torch.equal(centres[0], model)
    assert not centres[1].any()
    assert centres[-1].tolist() == pytest.approx(model.tolist(), abs=1e-4)


def test_rule_by_distance_receives_the_centre_in_the_same_coordinates(monkeypatch):
    def nearest_to_the_model(_rule, rows, *, f, own, centre, basis=None):
        return rows[(rows - centre).norm(dim=1).argsort()[: len(rows) - f]].mean(dim=0)

    monkeypatch.setattr(search, "find", lambda _: SimpleNamespace(wants_centre=True, rotates=False))
    monkeypatch.setattr(search, "aggregate", nearest_to_the_model)
    one = context("by distance", centre=torch.full((200,), -0.4))
    assert uses_distances("by distance", 13, 3)
    mean, std = spread(one.honest)
    for z in (0.0, 0.5, 1.0, 2.0, 4.0):
        assert along(one, -std)(z) == pytest.approx(displacement(one, mean - z * std), rel=1e-3)


def test_coordinates_preserve_lengths_and_distances():
    vectors = torch.randn(6, 5000, generator=torch.Generator().manual_seed(0))
    vectors[5] *= 100
    short = coordinates(vectors)
    assert short.shape == (6, 6)
    assert torch.cdist(short, short).numpy() == pytest.approx(torch.cdist(vectors, vectors).numpy(), rel=1e-4, abs=1e-2)
    for scale in (1, 1e25):  # products of the larger ones would overflow
        lengths = coordinates(scale * vectors).double().norm(dim=1).numpy()
        assert lengths == pytest.approx(scale * vectors.double().norm(dim=1).numpy(), rel=1e-5)


@pytest.mark.parametrize("value", [1e30, torch.inf])
@pytest.mark.parametrize("rule", RULES)
def test_search_survives_honest_vectors_that_overflow(rule, value):
    one = context(rule)
    one.honest[:] = value
    assert searched_a_little(one).shape == searched_inner_product(one).shape == (200,)


def test_rules_by_distance_are_recognized():
    assert [uses_distances(rule, 13, 3) for rule in RULES] == [True, False, False, True, True]


@pytest.mark.parametrize("rule", ["median", "trimmed-mean", "nearest-neighbour", "minimum-diameter"])
@pytest.mark.parametrize("step", range(3))
def test_shorter_vectors_give_nearly_the_same_factor(rule, step, monkeypatch):
    monkeypatch.setattr(search, "SAMPLE", 4096)
    one = context(rule, n=11, f=2, d=4 * 4096, slot=Slot(step))
    mean, std = spread(one.honest)
    found, exact = line_search(along(one, -std)), line_search(lambda z: moved(one, mean - z * std))
    assert found == pytest.approx(exact, rel=0.02)
    assert along(one, -std)(found) == pytest.approx(moved(one, mean - found * std), rel=0.05)
    assert moved(one, mean - found * std) > 0.98 * moved(one, mean - exact * std)


def test_colluders_sample_the_same_coordinates_and_new_ones_in_each_slot():
    d = 3 * SAMPLE + 1
    columns = [search._strata(d, slot) for slot in (Slot(1), Slot(1), Slot(2), Slot(1, 1), Slot(1, 0, 1))]
    assert torch.equal(columns[0], columns[1])
    assert len({tuple(one.tolist()) for one in columns}) == 4
    for one in columns:
        assert len(one) == SAMPLE
        assert (one.diff() >= 0).all()
        assert 0 <= one[0] < 4
        assert d - 4 <= one[-1] < d
    one, other = (context("trimmed-mean", d=SAMPLE + 5, generator=torch.Generator().manual_seed(i)) for i in (1, 2))
    assert torch.equal(searched_a_little(one), searched_a_little(other))


@pytest.mark.parametrize("rule", ["huber-mean", "judged-huber-mean", "multi-krum"])
def test_searched_fan_pulls_back_at_least_as_much_as_a_given_one(rule):
    one = context(rule, n=7, f=2, gathered=7)
    mean = one.honest.mean(0)

    def pull(attack):
        false = [attack(replace(one, rank=rank)) for rank in range(2)]
        return float((mean - aggregate(rule, torch.vstack([one.honest, *false]), f=2)) @ mean)

    given = [pull(lambda known, width=width: fan(known, width)) for width in (0, 0.5, 1, 2)]
    assert pull(searched_fan) >= max(given) - 1e-3
    assert pull(searched_fan) > min(given) + 1


def test_own_update_is_as_long_as_the_rule_lets_pass():
    def sent(rule, rows=7):
        one = context(rule, n=7, f=1, rows=rows, gathered=7)
        false = longest_own(replace(one, own=one.honest[0]))
        assert torch.cosine_similarity(false, one.honest[0], 0) > 0.9999
        return float(false.norm() / one.honest[0].norm())

    assert 0.5 < sent("multi-krum") < 1.5  # it drops a far one
    assert sent("mean") > 50
    assert sent("multi-krum", rows=1) == pytest.approx(search.BLIND_FACTOR)


@pytest.mark.parametrize("side", [1, -1])
def test_search_of_alie_takes_the_side_to_which_trimming_already_leans(side):
    one = context("trimmed-mean")
    one = replace(one, honest=side * one.honest.exp())
    assert (side * (searched_a_little(one) - one.honest.mean(0)) < 0).all()


@pytest.mark.parametrize("seed", range(8))
def test_search_of_alie_subtracts_if_both_signs_are_equal(seed):
    one = context("trimmed-mean", seed=seed, rows=2, n=5, f=1, gathered=5)
    assert (searched_a_little(one) <= one.honest.mean(0)).all()
