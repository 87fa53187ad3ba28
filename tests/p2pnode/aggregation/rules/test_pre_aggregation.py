import numpy as np
import pytest
import torch

from p2pnode.aggregation import aggregate_with_info
from p2pnode.aggregation.rules.points import WeightedPoints
from p2pnode.aggregation.rules.pre_aggregation import adaptive_robust_clip, bucketing, clip, nearest_neighbour_mixing


def points(q=9, d=3, seed=0):
    return WeightedPoints(torch.from_numpy(np.random.default_rng(seed).normal(size=(q, d))))


def test_mixing_includes_the_point_itself_and_ties_go_to_the_lower_row():
    mixed = nearest_neighbour_mixing(WeightedPoints(torch.zeros(4, 2)), 2)
    assert (mixed.weights > 0).tolist() == [[1, 1, 0, 0], [1, 1, 0, 0], [1, 0, 1, 0], [1, 0, 0, 1]]


def test_with_f_of_0_mixing_gives_the_mean_and_clipping_changes_nothing():
    given = points()
    assert np.allclose(nearest_neighbour_mixing(given, 0).vectors, given.rows.mean(0))
    assert torch.equal(adaptive_robust_clip(given, 0).vectors, given.rows)


@pytest.mark.parametrize(("q", "s"), [(9, 1), (9, 2), (9, 3), (9, 4), (9, 20), (1, 2)])
def test_each_row_is_in_one_bucket_and_only_the_last_bucket_is_smaller(q, s):
    weights = bucketing(points(q), s, 0).weights
    assert ((weights > 0).sum(axis=0) == 1).all()
    assert (weights > 0).sum(axis=1).tolist() == [s] * (q // s) + [q % s] * (q % s > 0)
    assert np.allclose(weights.sum(axis=1), 1)


def test_buckets_depend_on_the_seed_alone():
    buckets = [tuple(map(tuple, bucketing(points(seed=seed), 2, seed % 7).weights)) for seed in range(14)]
    assert buckets[:7] == buckets[7:]
    assert len(set(buckets)) == 7
    rows = points().rows
    results = [aggregate_with_info("bucketing+median", rows, f=1, seed=seed).vector for seed in range(9)]
    assert len({tuple(result.tolist()) for result in results}) > 3, "the seed reaches the buckets"


def test_f_byzantine_rows_spoil_at_most_f_buckets():
    rows = torch.zeros(13, 1)
    rows[[3, 8]] = 1e9
    for seed in range(20):
        assert aggregate_with_info("bucketing=2+median", rows, f=2, seed=seed).vector.tolist() == [0]


def test_clipping_shortens_long_rows_and_keeps_the_bits_of_others():
    rows = torch.tensor([[3.0, 4.0], [0.6, 0.8], [0.0, 0.0], [0.0, -1e30], [0.1, 0.2]])
    clipped = clip(WeightedPoints(rows), 2.0).vectors
    assert torch.allclose(clipped[[0, 3]], torch.tensor([[1.2, 1.6], [0.0, -2.0]]))
    assert torch.equal(clipped[[1, 2, 4]], rows[[1, 2, 4]])


@pytest.mark.parametrize(("q", "f", "clipped"), [(10, 1, 1), (10, 2, 3), (10, 4, 4), (5, 2, 2), (7, 3, 3), (6, 3, 3)])
def test_arc_clips_the_longest_rows_to_the_length_of_the_next(q, f, clipped):
    lengths = np.random.default_rng(q).permutation(np.arange(1.0, q + 1))
    out = adaptive_robust_clip(WeightedPoints(torch.from_numpy(np.stack([lengths, 0 * lengths], axis=1))), f)
    assert np.allclose(np.sort(out.vectors[:, 0]), np.minimum(np.arange(1, q + 1), q - clipped))


def test_arc_clips_to_length_0_if_the_next_row_is_0():
    rows = torch.tensor([[0.0], [0.0], [0.0], [5.0]])
    assert adaptive_robust_clip(WeightedPoints(rows), 1).vectors.tolist() == [[0], [0], [0], [0]]


def test_pipeline_runs_from_left_to_right_and_reports_the_rows_that_were_mixed():
    rows = torch.tensor([[-100.0], [1.0], [2.0], [-1.5], [1.2]])
    one, other = (aggregate_with_info(name, rows, f=1).vector for name in ("clip=1+nnm+mean", "nnm+clip=1+mean"))
    assert one != other
    rows = torch.tensor([[0.0], [0.1], [0.2], [0.3], [0.4], [0.5], [1e6]])
    assert aggregate_with_info("nnm+krum", rows, f=1).kept == (0, 1, 2, 3, 4, 5)
