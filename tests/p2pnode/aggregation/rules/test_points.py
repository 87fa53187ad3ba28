"""Distances between weighted sums follow from those of the rows, or are measured where rounding would hide them."""

import numpy as np
import pytest
import torch

from p2pnode.aggregation.rules import distance
from p2pnode.aggregation.rules.points import ROUNDING_MAX, WeightedPoints


def combined(q, d, rng, *, convex=True):
    weights = rng.uniform(0, 1, (4, q)) * rng.integers(0, 2, (4, q)) + np.eye(4, q)
    weights /= weights.sum(axis=1, keepdims=True) * (1 if convex else rng.uniform(1, 3, (4, 1)))
    return WeightedPoints(torch.from_numpy(rng.normal(size=(q, d)))).combined(weights)


def exact(points):
    wide = points.weights @ points.rows.double().numpy()
    return ((wide[:, None] - wide) ** 2).sum(-1)


@pytest.fixture
def measured(monkeypatch):
    """The number of rows of each pass that measures all pairs."""
    passes, original = [], distance.pairwise_squared_distances

    def counting(vectors):
        passes.append(len(vectors))
        return original(vectors)

    monkeypatch.setattr(distance, "pairwise_squared_distances", counting)
    return passes


@pytest.mark.parametrize("convex", [True, False])
def test_distances_of_weighted_sums_are_derived_from_those_of_the_rows(measured, convex):
    rng = np.random.default_rng(0)
    for _ in range(10):
        points = combined(6, 400, rng, convex=convex)
        assert np.allclose(points.squared, exact(points), rtol=1e-12)
    assert set(measured) == {6}


def test_distances_are_measured_if_there_are_few_coordinates(measured):
    points = combined(6, 3, np.random.default_rng(0))
    assert np.allclose(points.squared, exact(points), rtol=1e-12)
    assert measured == [4]


def test_repeated_sums_measure_the_rows_once(measured):
    rng = np.random.default_rng(1)
    points = combined(6, 400, rng)
    for _ in range(3):
        _ = points.squared
        points = points.combined(rng.dirichlet(np.ones(len(points)), 5))
    assert np.allclose(points.squared, exact(points), rtol=1e-10)
    assert measured == [6]


def test_derived_distances_are_symmetric_never_negative_and_0_between_equal_weights():
    rng = np.random.default_rng(2)
    weights = rng.dirichlet(np.ones(6), 3)[[0, 1, 0, 2, 1]]
    squared = WeightedPoints(torch.from_numpy(rng.normal(size=(6, 400)) + 1e3)).combined(weights).squared
    assert squared[0, 2] == squared[1, 4] == 0
    assert (squared >= 0).all()
    assert np.array_equal(squared, squared.T)


def test_far_row_with_equal_weights_hides_no_distance(measured):
    rows, weights = (
        torch.from_numpy(np.random.default_rng(3).normal(size=(5, 400))),
        np.eye(5)[:2] / 2 + np.eye(5)[4] / 2,
    )
    near = WeightedPoints(rows.clone()).combined(weights).squared
    rows[4] = 1e15
    assert np.allclose(WeightedPoints(rows).combined(weights).squared, near, rtol=1e-12)
    assert measured == [5, 5]


def test_far_row_clipped_to_nearly_nothing_makes_distances_be_measured(measured):
    rows = np.random.default_rng(4).normal(size=(5, 400))
    rows[4] *= 1e30
    points = WeightedPoints(torch.from_numpy(rows)).combined(np.diag([1, 1, 1, 1, 1e-30]))
    assert np.allclose(points.squared, exact(points), rtol=ROUNDING_MAX)
    assert measured == [5, 5]


def test_mean_weights_points_and_reports_contributing_rows():
    rows = torch.tensor([[0.0, 4.0], [2.0, 0.0], [8.0, 8.0]])
    points = WeightedPoints(rows).combined(np.array([[0.5, 0.5, 0], [0, 0, 0.5]]))
    assert points.vectors.tolist() == [[1, 2], [4, 4]]
    assert points.mean_of([0]).kept == (0, 1)
    result = points.mean(np.array([1.0, 3.0]))
    assert result.vector.tolist() == [(1 + 12) / 4, (2 + 12) / 4]
    assert result.kept == points.each(rows[0]).kept == (0, 1, 2)
    nothing = WeightedPoints(torch.ones(2, 3)).combined(np.zeros((2, 2))).mean_of([0, 1])
    assert (nothing.vector.tolist(), nothing.kept) == ([0, 0, 0], ())
