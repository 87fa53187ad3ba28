import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from hypothesis.extra.numpy import arrays

from p2pnode.aggregation.rules import coordinate
from p2pnode.aggregation.rules.coordinate import (
    combine_rows,
    mean,
    mean_around_trimmed_mean,
    median,
    trimmed_mean,
)

EPS = torch.finfo(torch.float32).eps

# Few distinct values make ties. The others range from denormals to 1e30, where a careless sum overflows.
SPECIAL = st.sampled_from(np.float32([0.0, -0.0, 1.0, -1.0, 1e-45, -1e-45, 1e-39, 1e30, -1e30]).tolist())
VALUES = st.one_of(SPECIAL, st.floats(-(2.0**100), 2.0**100, width=32))


@st.composite
def inputs(draw, n_max=33):
    """(n, d) float32 vectors and an f that leaves at least one to average."""
    n = draw(st.integers(1, n_max))
    vectors = draw(arrays(np.float32, (n, draw(st.integers(1, 4))), elements=VALUES))
    return torch.from_numpy(vectors), draw(st.integers(0, (n - 1) // 2))


def ranks(vectors, first, stop):
    """The sorted values first, …, stop − 1 of each coordinate, in float64."""
    return vectors.double().sort(dim=0).values[first:stop]


def assert_mean(out, rows):
    """`out` is the mean of float64 `rows` up to the rounding of a running mean, and never outside their range."""
    slack = len(rows) * (EPS * rows.abs().amax(0) + 1e-45)
    assert ((out.double() - rows.mean(0)).abs() <= slack).all()
    assert (out >= rows.amin(0)).all()
    assert (out <= rows.amax(0)).all()


@pytest.mark.long
@given(inputs())
def test_means_agree_with_sorting_in_float64(case):
    vectors, f = case
    n = len(vectors)
    assert_mean(mean(vectors), vectors.double())
    assert_mean(median(vectors), ranks(vectors, (n - 1) // 2, n // 2 + 1))
    assert_mean(trimmed_mean(vectors, f), ranks(vectors, f, n - f))


@pytest.mark.long
@given(inputs(n_max=12), st.randoms(use_true_random=False))
def test_order_of_the_rows_affects_only_the_rounding_of_the_mean(case, random):
    vectors, f = case
    order = random.sample(range(len(vectors)), len(vectors))
    assert ((mean(vectors[order]) - mean(vectors)).abs() <= EPS * vectors.abs().amax(0) + 1e-45).all()
    for rule in (median, lambda v: trimmed_mean(v, f), lambda v: mean_around_trimmed_mean(v, f)):
        assert torch.equal(rule(vectors[order]), rule(vectors))


@pytest.mark.long
@given(inputs(), st.data())
def test_median_and_trimmed_mean_stay_within_the_honest_range(case, data):
    vectors, f = case
    byzantine = data.draw(st.permutations(range(len(vectors))))[:f]
    vectors[byzantine] = torch.from_numpy(data.draw(arrays(np.float32, (f, vectors.shape[1]), elements=VALUES)))
    honest = np.delete(vectors.numpy(), byzantine, axis=0)
    for out in (median(vectors), trimmed_mean(vectors, f)):
        assert (out.numpy() >= honest.min(0)).all()
        assert (out.numpy() <= honest.max(0)).all()


@pytest.mark.long
@pytest.mark.parametrize("extra", [-1, 0, 1])
def test_blocks_cover_every_coordinate_once(monkeypatch, extra):
    monkeypatch.setattr(coordinate, "BLOCK_PER_THREAD", 64)
    vectors = torch.randn(7, 2 * 64 * torch.get_num_threads() + extra)
    assert_mean(mean(vectors), vectors.double())
    assert torch.equal(median(vectors), vectors.median(dim=0).values)
    assert_mean(trimmed_mean(vectors, 2), ranks(vectors, 2, 5))


def test_means_accumulate_in_float32_at_least():
    vectors = torch.ones(33, 2, dtype=torch.bfloat16)
    vectors[0] = 0
    exact = torch.full((2,), 32 / 33).bfloat16()
    assert torch.equal(mean(vectors), exact)
    assert torch.equal(trimmed_mean(vectors, 0), exact)
    precise = torch.tensor([[1.0], [1.0 + 2**-40]], dtype=torch.float64)
    assert median(precise).item() == 1.0 + 2**-41


def test_weighted_sums_keep_equal_values():
    vectors = torch.tensor([[1.0, 0.1], [3.0, 0.1], [8.0, 0.1]])
    sums = combine_rows(vectors, np.array([[1 / 2, 1 / 2, 0], [0, 0, 1], [1 / 7, 0, 6 / 7]]))
    assert sums.tolist() == [[2.0, vectors[0, 1]], [8.0, vectors[0, 1]], [7.0, vectors[0, 1]]]
