import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from hypothesis.extra.numpy import arrays

from p2pnode.aggregation.rules import coordinate
from p2pnode.aggregation.rules.distance import pairwise_squared_distances, squared_distances, squared_norms

VALUES = st.one_of(
    st.sampled_from(np.float32([0.0, 1.0, -1.0, 1e-45, 1e30, -1e30]).tolist()), st.floats(-1e6, 1e6, width=32)
)
SHAPES = st.tuples(st.integers(1, 12), st.integers(1, 4))


@pytest.mark.long
@given(arrays(np.float32, SHAPES, elements=VALUES))
def test_distances_and_norms_are_exact_at_every_magnitude(rows):
    vectors, wide = torch.from_numpy(rows), rows.astype(np.longdouble)
    exact = ((wide[:, None] - wide) ** 2).sum(-1).astype(np.float64)
    pairs = pairwise_squared_distances(vectors)
    assert np.allclose(pairs, exact, rtol=1e-12, atol=0)
    assert np.array_equal(pairs == 0, exact == 0)
    assert torch.equal(pairs, pairs.T)
    assert np.allclose(squared_distances(vectors, vectors[0]), exact[0], rtol=1e-12, atol=0)
    assert torch.equal(squared_norms(vectors), squared_distances(vectors, torch.zeros_like(vectors[0])))


def test_near_vectors_of_large_norm_keep_their_distances():
    """In float32, ‖v‖² + ‖w‖² − 2⟨v, w⟩ would lose distances of 1e-3 at norms of 1e6."""
    step = 2.0**-10
    vectors = torch.full((3, 1_000_000), 1e3)
    vectors[1, :2] += step
    vectors[2, -3:] += step
    exact = torch.tensor([[0, 2, 3], [2, 0, 5], [3, 5, 0]], dtype=torch.float64) * step**2
    assert torch.equal(pairwise_squared_distances(vectors), exact)
    assert torch.equal(squared_distances(vectors, vectors[1]), exact[1])
    own = torch.full((1000,), 1e6, dtype=torch.float64)
    wide = torch.stack([own + 3e-3, own + 1e-3, own, own - 2e-3])
    assert torch.allclose(squared_distances(wide, own), torch.tensor([9e-3, 1e-3, 0, 4e-3], dtype=torch.float64))


@pytest.mark.parametrize("extra", [-1, 0, 1])
def test_blocks_cover_every_coordinate_once(monkeypatch, extra):
    monkeypatch.setattr(coordinate, "BLOCK_PER_THREAD", 64)
    vectors = torch.randn(6, 2 * 64 * torch.get_num_threads() + extra)
    exact = (vectors.double() - vectors[3].double()).square().sum(1)
    assert torch.allclose(squared_distances(vectors, vectors[3]), exact, rtol=1e-12)
    assert torch.allclose(pairwise_squared_distances(vectors)[3], exact, rtol=1e-12)
