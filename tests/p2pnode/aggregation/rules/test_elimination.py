import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from hypothesis.extra.numpy import arrays

from p2pnode.aggregation import aggregate, aggregate_with_info

ROWS = torch.tensor([[3.0, 4.0], [0.0, 1.0], [-2.0, 0.0], [0.0, 5.0], [-5.0, 0.0]])


def test_longest_vectors_are_dropped_and_ties_drop_the_last():
    assert aggregate_with_info("cge", ROWS, f=1).kept == (0, 1, 2, 3)
    assert aggregate_with_info("cge", ROWS, f=2).kept == (0, 1, 2)
    assert torch.equal(aggregate("cge", ROWS, f=0), ROWS.mean(0))


def test_the_given_rows_except_f_are_averaged_and_the_own_row_wins_ties():
    """In MoNNA the rows are the q = n−f gathered ones, so n−2f are averaged."""
    line = torch.tensor([[0.0], [1.0], [2.0], [4.0], [8.0], [16.0]])
    assert aggregate_with_info("monna", line[:5], f=1, own=0).kept == (0, 1, 2, 3)
    assert aggregate_with_info("monna", line, f=2, own=5).kept == (2, 3, 4, 5)
    assert aggregate_with_info("nna", torch.zeros(5, 1), f=3, own=4).kept == (0, 4)


@pytest.mark.long
@given(
    arrays(np.float32, st.tuples(st.integers(1, 12), st.integers(1, 4)), elements=st.floats(-1e6, 1e6, width=32)),
    st.data(),
)
def test_aggregate_is_no_farther_from_the_own_row_than_the_farthest_honest_row(rows, data):
    vectors = torch.from_numpy(rows)
    own = data.draw(st.integers(0, len(rows) - 1))
    byzantine = data.draw(st.lists(st.integers(0, len(rows) - 1).filter(lambda row: row != own), unique=True))
    honest = [row for row in range(len(rows)) if row not in byzantine]
    moved = (aggregate("nna", vectors, f=len(byzantine), own=own).double() - vectors[own].double()).norm()
    farthest = (vectors[honest].double() - vectors[own].double()).norm(dim=1).max()
    rounding = len(rows) * torch.finfo(torch.float32).eps * (vectors[own].double().norm() + farthest)
    assert moved <= farthest + rounding
