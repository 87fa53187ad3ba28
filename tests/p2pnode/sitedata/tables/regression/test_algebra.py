import ast
import hashlib
import inspect

import numpy as np
import pytest

from p2pnode.sitedata.tables.regression import algebra, matrices, model_fit, newton, study


def positive_definite(size):
    """Returns a matrix of whole numbers, which is the same on every machine."""
    rows = np.arange(2 * size * size).reshape(-1, size) ** 3 % 101 - 50
    return (rows.T @ rows + np.eye(size, dtype=int)).astype(float)


@pytest.mark.parametrize("size", [1, 2, 17])
def test_results_equal_those_of_lapack(size):
    matrix, values = positive_definite(size), np.random.default_rng(0).normal(size=(size, 3))
    factor = algebra.cholesky(matrix)
    assert factor == pytest.approx(np.linalg.cholesky(matrix))
    for right in values, values[:, 0]:
        assert algebra.whiten(factor, right) == pytest.approx(np.linalg.solve(factor, right))
        assert algebra.solve(factor, right) == pytest.approx(np.linalg.solve(matrix, right))
        assert algebra.times(matrix, right) == pytest.approx(matrix @ right)
    assert len(algebra.triangle(matrix)) == algebra.triangle_size(size)
    assert (algebra.symmetric(algebra.triangle(matrix)) == matrix).all()


@pytest.mark.parametrize("negligible", [None, np.full(2, 1e-11)])
@pytest.mark.parametrize("entries", [[1, 2, 1], [-1, 0, 1], [1, np.nan, 1], [np.inf, 0, 1], [1e-9, 1e300, 1e300]])
def test_impossible_matrix_has_no_factor(entries, negligible):
    assert algebra.cholesky(algebra.symmetric(np.array(entries, float)), negligible) is None


@pytest.mark.parametrize("rounding", [1e-12, 0.0, -1e-9])
def test_column_with_a_negligible_pivot_is_left_out_of_the_solution(rounding):
    matrix = np.array([[4, 2, 2], [2, 1 + rounding, 1], [2, 1, 5]])
    solved = algebra.solve(algebra.cholesky(matrix, np.full(3, 1e-11)), np.array([8.0, 4, 12]))
    assert solved.tolist() == [1, 0, 2]


def test_solution_has_the_same_bits_on_every_machine():
    matrix = positive_definite(40)
    for stored in matrix, np.asfortranarray(matrix):
        solved = algebra.times(stored, algebra.solve(algebra.cholesky(stored), np.eye(40)))
        assert hashlib.sha256(solved.astype("<f8").tobytes()).hexdigest()[:16] == "4620b164e82f88d7"


@pytest.mark.parametrize("module", [algebra, newton, study, matrices, model_fit])
def test_arithmetic_of_members_uses_neither_blas_nor_a_transcendental_function(module):
    """Their rounding differs between machines. Only a site runs `matrices.lowered`, on its own sums."""
    forbidden = {"linalg", "dot", "vdot", "inner", "matmul", "tensordot", "einsum", "exp", "log", "power", "pow"}
    for node in ast.walk(ast.parse(inspect.getsource(module).replace(inspect.getsource(matrices.lowered), ""))):
        assert not isinstance(node, ast.MatMult)
        if isinstance(node, ast.Attribute) and ast.unparse(node.value) != "algebra":
            assert node.attr not in forbidden, ast.unparse(node)
        if isinstance(node, ast.Import | ast.ImportFrom):
            assert not any(name in ast.unparse(node) for name in ("scipy", "linalg", "torch"))
