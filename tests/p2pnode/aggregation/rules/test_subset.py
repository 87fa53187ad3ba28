import time
from itertools import combinations
from math import ceil, log2

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from hypothesis.extra.numpy import arrays

from p2pnode.aggregation import aggregate
from p2pnode.aggregation.rules import subset
from p2pnode.aggregation.rules.coordinate import mean
from p2pnode.aggregation.rules.distance import pairwise_squared_distances
from p2pnode.aggregation.rules.points import WeightedPoints
from p2pnode.aggregation.rules.subset import tightest
from tests.raising import raises

EPS = torch.finfo(torch.float32).eps
VALUES = st.one_of(
    st.sampled_from(np.float32([0.0, 1.0, -1.0, 1e-45, 1e18, -1e18]).tolist()), st.floats(-1e6, 1e6, width=32)
)
SCALES = [(1.0, 0.0), (2.0**60, 0.0), (2.0**-149, 0.0), (0.125, 1e6), (0.0625, -1e6)]


def minimum_diameter(vectors, f):
    return subset.minimum_diameter(WeightedPoints(vectors), f).vector


def kept(vectors, f):
    return tightest(pairwise_squared_distances(vectors).numpy(), f)


def oracle(squared, f):
    """The first subset of q − f rows with the least diameter, by enumeration in lexicographic order."""
    q = len(squared)
    return list(min(combinations(range(q), q - f), key=lambda rows: squared[np.ix_(rows, rows)].max()))


def exact_distances(vectors):
    wide = vectors.double().numpy().astype(np.longdouble)
    return ((wide[:, None] - wide[None]) ** 2).sum(-1)


def groups(q, size):
    """q rows at distance 1, in as many groups of `size` as possible with distance 2 inside."""
    group = np.arange(q) // size
    squared = np.where((group[:, None] == group[None]) & (group < q // size), 2.0, 1.0)
    np.fill_diagonal(squared, 0)
    return squared


@st.composite
def grids(draw):
    """(q, d) float32 vectors full of ties, whose distances float64 holds exactly, and f < q."""
    shape = st.tuples(st.integers(1, 9), st.integers(1, 3))
    grid = draw(arrays(np.int8, shape, elements=st.integers(-3, 3)))
    scale, offset = draw(st.sampled_from(SCALES))
    return (torch.from_numpy(grid).double() * scale + offset).float(), draw(st.integers(0, len(grid) - 1))


@st.composite
def graphs(draw):
    """A symmetric (q, q) matrix of few different numbers, and f < q."""
    q = draw(st.integers(1, 9))
    upper = np.triu(draw(arrays(np.int8, (q, q), elements=st.integers(0, draw(st.integers(1, 6))))), 1)
    return (upper + upper.T).astype(np.float64), draw(st.integers(0, q - 1))


@pytest.mark.long
@given(grids())
def test_rule_averages_the_first_subset_of_least_diameter(case):
    vectors, f = case
    rows = oracle(exact_distances(vectors), f)
    assert kept(vectors, f) == rows
    assert torch.equal(minimum_diameter(vectors, f), mean(vectors[rows]))


@pytest.mark.long
@given(graphs())
def test_search_agrees_with_enumeration(case):
    squared, f = case
    assert tightest(squared, f) == oracle(squared, f)


@pytest.mark.long
@pytest.mark.parametrize("f", [4, 6, 8])
def test_search_agrees_with_enumeration_where_it_must_branch(f):
    rng = np.random.default_rng(f)
    for values in (3, 8, 1000):
        upper = np.triu(rng.integers(1, values + 1, (15, 15)), 1).astype(np.float64)
        assert tightest(upper + upper.T, f) == oracle(upper + upper.T, f)
    for size in (3, 4, 5):
        order = rng.permutation(15)
        squared = groups(15, size)[order][:, order]
        assert tightest(squared, f) == oracle(squared, f)


def test_row_with_most_conflicts_may_have_to_stay():
    """Row 1 is the first with three conflicts, but not among the only three rows that cover all eight conflicts."""
    squared = np.ones((6, 6)) - np.eye(6)
    for one, other in [(0, 2), (1, 2), (0, 3), (1, 3), (3, 4), (1, 5), (2, 5), (4, 5)]:
        squared[one, other] = squared[other, one] = 2
    assert tightest(squared, 3) == oracle(squared, 3) == [0, 1, 4]


def test_rows_with_one_conflict_need_no_branching(monkeypatch):
    """Fifteen chains of four rows lose two rows each. A branch per chain would make 2^15 nodes."""
    squared = np.ones((150, 150)) - np.eye(150)
    for row in range(60):
        if row % 4:
            squared[row, row - 1] = squared[row - 1, row] = 2
    monkeypatch.setattr(subset, "WORK_MAX", 2 * 150 * 30)
    assert len(tightest(squared, 29)) == 121


@pytest.mark.long
@given(st.integers(0, 4), st.data())
def test_result_is_within_the_honest_diameter_of_every_honest_row_it_averages(f, data):
    q = data.draw(st.integers(2 * f + 1, 2 * f + 4))
    vectors = torch.from_numpy(data.draw(arrays(np.float32, (q, data.draw(st.integers(1, 4))), elements=VALUES)))
    honest = data.draw(st.permutations(range(q)))[f:]
    exact = exact_distances(vectors)
    widest = exact[np.ix_(honest, honest)].max()
    chosen = kept(vectors, f)
    assert exact[np.ix_(chosen, chosen)].max() <= widest * (1 + 1e-12)
    averaged = [row for row in chosen if row in honest]
    assert averaged
    out = minimum_diameter(vectors, f).double()
    for row in averaged:
        rounding = q * EPS * vectors[row].double().norm() + 1e-40
        assert (out - vectors[row].double()).norm() <= widest**0.5 * (1 + q * EPS) + rounding


@pytest.mark.parametrize("dtype", [torch.float64, torch.float32, torch.bfloat16, torch.float16])
def test_distances_have_more_precision_than_the_vectors(dtype):
    """In half precision these differences overflow, and their squares lose the step."""
    largest = 60_000.0
    vectors = torch.tensor([[largest, 0.0], [-largest, 1.0], [largest, 1.0], [largest, 1.125]], dtype=dtype)
    assert kept(vectors, 1) == [0, 2, 3]
    assert kept(vectors, 2) == [2, 3]
    out = minimum_diameter(vectors, 2)
    assert (out.dtype, out.tolist()) == (dtype, mean(vectors[2:]).tolist())


@pytest.mark.long
@pytest.mark.parametrize("size", [2, 3, 4, 5, 6])
@pytest.mark.parametrize("f", [3, 7, 11, 15])
def test_work_stays_within_its_documented_bound(monkeypatch, size, f):
    """Hard cases are groups that must lose all rows but one, where f suffices for almost all groups."""
    q = 5 * f + 1
    upper = np.triu(np.random.default_rng(f).random((q, q)), 1)
    hard = groups(q, size)
    hard[(f // (size - 1) + 1) * size :, :] = hard[:, (f // (size - 1) + 1) * size :] = 1
    np.fill_diagonal(hard, 0)
    for squared in (hard, hard + (upper + upper.T) / 2, upper + upper.T):
        bound = q * 1.47**f * (2.3 * ceil(log2(len(np.unique(squared)))) + 4.8)
        monkeypatch.setattr(subset, "WORK_MAX", bound)
        assert len(tightest(squared, f)) == q - f


@pytest.mark.parametrize(("f", "q"), [(16, 81), (8, 1024)])
def test_work_limit_suffices_for_any_distances_up_to_the_documented_f(f, q):
    assert q * 1.47**f * (2.3 * ceil(log2(q * (q - 1) / 2 + 1)) + 4.8) <= subset.WORK_MAX


@pytest.mark.long
def test_search_beyond_the_limit_is_refused_in_time_with_a_remedy():
    """Twenty groups of three lose 40 rows, and f = 39."""
    vectors = torch.eye(100)
    vectors[:60, :60] -= 0.2 * torch.block_diag(*[torch.ones(3, 3) - torch.eye(3)] * 20)
    start = time.process_time()
    message = "61 of 100 .* 1500000 .* f below 39.* trimmed-mean"
    with raises("rule.search-too-large", match=message):
        aggregate("minimum-diameter", vectors, f=39)
    assert time.process_time() - start < 6
