"""Krum's family. Several tests guard against mistakes of published code."""

import numpy as np
import pytest
import torch

from p2pnode.aggregation import aggregate, aggregate_with_info
from p2pnode.aggregation.rules.krum import scores
from p2pnode.aggregation.rules.points import WeightedPoints


def column(*values):
    return torch.tensor(values, dtype=torch.float64).unsqueeze(1)


def test_score_sums_the_squared_distances_to_the_q_minus_f_minus_2_nearest_others():
    """Published code takes q−f−1."""
    near = [1 + 9 + 49, 1 + 4 + 36, 4 + 9 + 16, 101, 64 + 144 + 196]
    squared = WeightedPoints(column(0, 1, 3, 7, 15, 100)).squared
    assert scores(squared, 1).tolist() == [*near, 85**2 + 93**2 + 97**2]
    equal = WeightedPoints(column(5, 5, 5, 9, 30)).squared
    assert scores(equal, 1).tolist() == [0, 0, 0, 32, 441 + 625], "equal rows are neighbours"


def test_ties_go_to_the_lower_row():
    assert aggregate_with_info("krum", column(1, 1, 1, 1, 9), f=1).kept == (0,)
    assert aggregate_with_info("multi-krum=2", column(9, 1, 1, 1, 1), f=1).kept == (1, 2)


@pytest.mark.long
@pytest.mark.parametrize("f", [1, 2])
@pytest.mark.parametrize("value", [0.5, 3.0, 1e6])
def test_bulyan_leaves_the_honest_range_by_at_most_its_width(f, value):
    rng = np.random.default_rng(f)
    for _ in range(20):
        honest = rng.normal(size=(3 * f + 3, 4))
        rows = np.concatenate([honest, np.full((f, 4), value)])[rng.permutation(4 * f + 3)]
        out = aggregate("bulyan", torch.from_numpy(rows), f=f).numpy()
        spread = honest.max(0) - honest.min(0)
        assert (out >= honest.min(0) - spread).all()
        assert (out <= honest.max(0) + spread).all()


def test_multi_bulyan_averages_fewer_rows_each_time_so_that_byzantine_rows_stay_out():
    assert 0 <= aggregate("multi-bulyan", column(*range(10), 1e9), f=1).item() <= 9
