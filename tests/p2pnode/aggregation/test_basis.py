"""The basis is orthogonal, never changes, and is the one that the specification describes."""

from hashlib import sha256

import numpy as np
import pytest

from p2pnode.aggregation.basis import Basis
from p2pnode.errors import ShapeMismatch
from tests.p2pnode.aggregation.oracle import rotation
from tests.raising import raises


def test_basis_is_a_permanent_format():
    """If this fails, members of different releases no longer agree. Another basis needs another rule."""
    basis = Basis((63, 64, 65, 640, 12544, 70000), cuts=(900,))
    coordinates = 4 * basis.rotate(np.arange(basis.length) ** 2 % 1009.0)
    assert sha256(coordinates.astype("<i4")).hexdigest()[:16] == "0a8053a280538c49"


@pytest.mark.parametrize("seed", range(8))
def test_basis_is_the_orthogonal_matrix_of_the_specification(seed):
    sizes = np.random.default_rng(seed).integers(0, (5, 200, 70, 200)).tolist()
    basis, identity = Basis(sizes), np.eye(sum(sizes))
    matrix = basis.rotate(identity).T
    assert np.array_equal(matrix, rotation(sizes).toarray())
    assert np.array_equal(matrix @ matrix.T, identity)
    assert np.array_equal(basis.restore(identity), matrix)
    indices, factors = basis.terms(np.arange(basis.length))
    assert np.array_equal((identity[:, indices] * factors).sum(axis=2).T, matrix)


@pytest.mark.parametrize("shape", [(32, 512), (16, 197), (64, 196), (768, 768)])
def test_block_spans_the_rows_and_the_columns_of_a_matrix(shape):
    places = np.arange(np.prod(shape))
    rows, columns = np.divmod(next(Basis((len(places),)).tiles(50)).of(places).T, shape[1])
    assert all(len(set(block)) >= 15 for block in (*rows, *columns))


@pytest.mark.parametrize("place", [slice(0, 100), slice(100, 420), slice(300, None), slice(500, 590), slice(510, 600)])
def test_part_between_cuts_has_the_coordinates_of_the_whole(place):
    basis, vector = Basis((300, 200), (100, 420), rest=100), np.arange(600.0)
    assert np.array_equal(basis.part(place).rotate(vector[place]), basis.rotate(vector)[place])


@pytest.mark.parametrize("arguments", [((-1, 5),), ((5,), (6,)), ((5,), (-1,)), ((5,), (), -1)])
def test_impossible_layers_are_refused(arguments):
    with raises("training.shape-mismatch", ShapeMismatch):
        Basis(*arguments)
