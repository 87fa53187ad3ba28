"""CAF and SMEA. Several tests guard against mistakes of published code."""

import numpy as np
import pytest
import torch

from p2pnode.aggregation import aggregate, aggregate_with_info
from tests.p2pnode.aggregation.oracle import covariance, top


@pytest.mark.parametrize("far", [10.0, 1e6, 1e30])
def test_filter_removes_byzantine_rows_in_different_directions(far):
    honest = np.random.default_rng(0).normal(size=(9, 5))
    byzantine = np.eye(3, 5) * far * np.array([[1], [-2], [3]])
    result = aggregate_with_info("caf", torch.from_numpy(np.concatenate([byzantine, honest])), f=3)
    assert min(result.kept) >= 3
    assert np.linalg.norm(result.vector.numpy() - honest.mean(0)) < 3


def test_filter_ends_when_the_remaining_rows_are_equal():
    rows = torch.ones(7, 3)
    rows[:2] = torch.tensor([[5.0], [-9.0]])
    assert aggregate("caf", rows, f=2).tolist() == [1, 1, 1]


def test_filter_returns_its_best_pass_and_not_the_last():
    rows = np.array([[0.94, 0], [1.03, 0], [-1.06, 0], [-1.02, 0], [0, 1.38], [0, -1.24]])
    result = aggregate_with_info("caf", torch.from_numpy(rows), f=2)
    assert result.kept == tuple(range(6))
    assert np.allclose(result.vector, rows.mean(0))


def test_smea_finds_the_least_eigenvalue_in_any_batch_of_subsets():
    """C(16, 5) = 4368 subsets. The best one is the last, or the first."""
    rows = torch.randn(16, 3, generator=torch.Generator().manual_seed(0))
    rows[:5] += 100 * torch.eye(5, 3) + 100
    assert aggregate_with_info("smea", rows, f=5).kept == tuple(range(5, 16))
    assert aggregate_with_info("smea", rows.flip(0), f=5).kept == tuple(range(11))
    rng = np.random.default_rng(0)
    rows = rng.normal(size=(9, 4))
    kept = list(aggregate_with_info("smea", torch.from_numpy(rows), f=3).kept)
    least = top(covariance(rows[kept], [1.0] * 6)[1])[0]
    for _ in range(40):
        assert least <= top(covariance(rows[rng.permutation(9)[:6]], [1.0] * 6)[1])[0] * (1 + 1e-9)
