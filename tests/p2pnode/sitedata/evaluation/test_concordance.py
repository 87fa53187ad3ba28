import numpy as np
import pytest

from p2pnode.sitedata.evaluation.concordance import Pairs

pytestmark = pytest.mark.long


def by_definition(risks, times, events):
    first = events[:, None] & ((times[:, None] < times) | ((times[:, None] == times) & ~events))
    right = first * ((risks[:, None] > risks) + (risks[:, None] == risks) / 2)
    return first.sum(0) + first.sum(1), right.sum(0) + right.sum(1)


@pytest.mark.parametrize("seed", range(40))
def test_pairs_are_those_of_the_definition_with_any_ties(seed):
    rng = np.random.default_rng(seed)
    rows = rng.integers(1, 70)
    risks, times = (rng.integers(0, rng.choice([1, 4, 1000]), rows).astype(float) for _ in range(2))
    events = rng.random(rows) < rng.choice([0, 0.1, 0.6, 1])
    pairs = Pairs.of(risks, times, events)
    np.testing.assert_array_equal([pairs.comparable, pairs.concordant], by_definition(risks, times, events))
    assert np.isnan(pairs.c_index().value) == (not pairs.comparable.any())


def test_interval_has_the_width_of_the_spread_over_samples():
    rng, estimates = np.random.default_rng(0), []
    for _ in range(200):
        risks = rng.normal(size=150)
        death, end = rng.exponential(np.exp(-risks)), rng.uniform(0, 2, 150)
        estimates.append(Pairs.of(risks, np.minimum(death, end), death < end).c_index())
    truth = np.mean([one.value for one in estimates])
    assert 0.91 <= np.mean([low < truth < high for low, high in (one.interval() for one in estimates)]) <= 0.98


def test_no_pair_spans_two_sites():
    early, late = (Pairs.of(np.array([2.0, 1]) + at, np.array([1.0, 2]) + at, np.ones(2, bool)) for at in (0, 10))
    assert Pairs.of_strata([early, late]).c_index().value == 1
