"""Geometric median, centred and self-centred clipping. Several tests guard against mistakes of published code."""

from itertools import product

import numpy as np
import pytest
import torch

from p2pnode.aggregation import aggregate, aggregate_with_info
from p2pnode.aggregation.rules import clipping
from p2pnode.aggregation.rules.points import WeightedPoints


def excess(rows, out):
    """0 at the geometric median: the pull of the other rows, less the number of rows at `out`."""
    away = rows - out
    lengths = np.linalg.norm(away, axis=1)
    at_out = lengths <= 1e-12 * (1 + np.abs(rows).max())
    pull = np.linalg.norm((away[~at_out] / lengths[~at_out, None]).sum(0))
    return max(0.0, pull - at_out.sum())


def median(rows):
    return aggregate("gm", torch.from_numpy(np.asarray(rows, float)), f=0).numpy()


@pytest.mark.long
@pytest.mark.parametrize("scale", [1e-20, 1e-3, 1.0, 1e6, 1e30])
def test_rows_pull_equally_at_the_geometric_median_at_any_scale(scale):
    """Published code takes 3 or 8 steps from zero."""
    rng = np.random.default_rng(0)
    for _ in range(10):
        rows = rng.normal(size=(int(rng.integers(3, 12)), 3)) * scale + scale
        assert excess(rows / scale, median(rows) / scale) < 1e-6


@pytest.mark.long
@pytest.mark.parametrize("duplicates", [2, 3])
def test_geometric_median_that_is_a_row_is_exactly_that_row(duplicates):
    rng = np.random.default_rng(duplicates)
    found = 0
    for _ in range(40):
        rows = rng.normal(size=(7, 2))
        rows[:duplicates] = rows[0]
        out = median(rows)
        assert excess(rows, out) < 1e-6
        found += (out == rows[0]).all()
    assert found > 5


@pytest.mark.long
def test_on_a_line_the_geometric_median_is_the_median_or_the_first_of_two():
    for row in product(range(3), repeat=5):
        assert median(np.array(row)[:, None]) == pytest.approx(np.median(row), abs=1e-9)
    assert median([[1.0], [2.0], [3.0], [9.0]]).tolist() == [2.0]


@pytest.mark.long
@pytest.mark.parametrize("distance", [1e9, 1e15, 1e30])
@pytest.mark.parametrize("dtype", [torch.float64, torch.float32])
@pytest.mark.parametrize("d", [3, 300])
def test_distance_of_a_far_row_does_not_move_the_geometric_median(distance, dtype, d):
    """Its squared distance would hide the others in float64, so it is moved closer first."""
    honest = np.random.default_rng(0).normal(size=(8, d))
    direction = np.zeros((1, d))
    direction[0, [0, 2]] = 0.6, 0.8
    near, far = (
        aggregate("gm", torch.from_numpy(np.concatenate([honest, direction * out])).to(dtype), f=1).double().numpy()
        for out in (1e7, distance)
    )
    assert np.allclose(near, far, atol=1e-6)
    assert excess(np.concatenate([honest, direction * 1e7]), far) < 1e-5


def test_far_rows_are_moved_closer_and_near_ones_stay():
    points = WeightedPoints(torch.tensor([[0.0], [1.0], [2.0], [1e20]], dtype=torch.float64))
    drawn = clipping._drawn_in(points, 1, 1e3)
    assert drawn.vectors[:3].tolist() == [[0], [1], [2]]
    assert drawn.vectors[3].item() == pytest.approx(1001)
    assert np.allclose(drawn.squared[3, :3], [1001**2, 1e6, 999**2])


def test_weiszfeld_ends_without_convergence(monkeypatch):
    monkeypatch.setattr(clipping, "STEPS_MAX", 3)
    rows = np.random.default_rng(0).normal(size=(9, 3))
    assert excess(rows, median(rows)) < 1


# Clipping.


def test_centred_clipping_starts_at_the_centre_or_else_at_the_median():
    """Published code starts at zero, and then where its last call ended."""
    rows = torch.full((5, 3), 1e4)
    for _ in range(2):
        assert torch.equal(aggregate("centred-clipping=1", rows, f=1), rows[0])
    assert aggregate("centred-clipping=1", rows, f=1, centre=torch.zeros(3)).norm().item() == pytest.approx(1)


def test_byzantine_rows_move_the_centre_by_at_most_f_tau_over_q_per_step():
    rows = torch.zeros(9, 2)
    for steps, value in product((1, 2, 5), (10.0, 1e30)):
        rows[:2, 0] = value
        out = aggregate(f"centred-clipping=3,{steps}", rows, f=2, centre=torch.zeros(2))
        assert 0 < out[0] <= steps * 2 * 3 / 9 + 1e-6


@pytest.mark.parametrize("f", [1, 2, 3])
@pytest.mark.parametrize("value", [1.0, 1e3, 1e30])
def test_self_centred_clipping_stays_within_the_honest_reach(f, value):
    honest = np.random.default_rng(f).normal(size=(8, 3))
    rows = np.concatenate([honest, np.full((f, 3), value)])
    out = aggregate("scc", torch.from_numpy(rows), f=f, own=0).numpy()
    assert np.linalg.norm(out - honest[0]) <= np.linalg.norm(honest - honest[0], axis=1).max()


def test_row_clipped_to_length_0_does_not_contribute():
    rows = torch.tensor([[1.0], [1.0], [1.0], [1.0], [50.0]])
    assert aggregate_with_info("scc", rows, f=1, own=0) == (torch.tensor([1.0]), (0, 1, 2, 3), ())
