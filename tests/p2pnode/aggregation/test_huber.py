"""The robust means respect the points' prior weights. `test_apply.py` compares them with oracles for equal weights."""

import numpy as np
import pytest

from p2pnode.aggregation.huber import floored_huber_weights, huber_weights, median_weights


def drawn(f):
    """The 4f+3 points, of different lengths, and their prior weights."""
    random, q = np.random.default_rng(f), 4 * f + 3
    return random.normal(size=(q, 40)) * random.uniform(1, 2, (q, 1)), random.uniform(1, 2, q)


@pytest.mark.parametrize("f", range(5))
def test_huber_mean_gives_all_but_the_f_farthest_points_their_prior_weight(f):
    points, prior = drawn(f)
    weights = huber_weights(points @ points.T, f, prior)
    distances = np.linalg.norm(points - weights @ points, axis=1)
    expected = prior * np.minimum(1, np.sort(distances)[-1 - f] / distances)
    assert weights == pytest.approx(expected / expected.sum())


@pytest.mark.parametrize("f", range(2, 5))
def test_grouped_mean_cuts_only_the_far_points_and_f_others_below_their_prior_weight(f):
    points, prior = drawn(f)
    shares = floored_huber_weights(points @ points.T, f, prior) / prior
    assert 2 * f <= (shares < shares.max() * (1 - 1e-9)).sum() <= 3 * f


@pytest.mark.parametrize("f", range(5))
def test_weighted_pulls_of_the_points_cancel_at_their_geometric_median(f):
    points, prior = drawn(f)
    away = points - median_weights(points @ points.T, f, prior) @ points
    assert prior @ (away / np.linalg.norm(away, axis=1, keepdims=True)) == pytest.approx(0, abs=1e-6)
