"""A fold is a signed sum on either side of each matrix. It keeps inner products, and nobody can guess it."""

import math

import numpy as np
import pytest

from p2pnode.aggregation.gradient_sizes import CODE_OF_ONE, Statements
from p2pnode.defence.stages.fold import _SPAN as SPAN
from p2pnode.defence.stages.fold import COLUMNS, ROWS, Fold
from p2pnode.defence.updates import ShortenedUpdates, Updates
from p2pnode.training.gradient_weighting.sizes import SizeFormat
from p2pnode.updates.codecs import CODECS
from p2pnode.updates.payload import Claim, UpdateFormat
from tests.p2pnode.aggregation.test_gradient_sizes import whole

WHOLE = ROWS * ROWS

LAYOUTS = {
    "scalar": [()],
    "empty tensors": [(0,), (3, 0), (5, 7), (0, 4), (), (2, 0, 3), (9,), (0,)],
    "convolutions": [(6, 1, 5, 5), (6,), (ROWS + 8, 16, 3, 3), (ROWS + 8,), (6, 25), (ROWS, COLUMNS)],
    "long vectors": [(WHOLE,), (WHOLE + 1,), (WHOLE + COLUMNS,), (1, 2 * WHOLE + 77), (WHOLE + 5, 1, 1)],
    "exactly one span": [(SPAN // 256, 256)],
    "spans that cut rows": [(7,), (SPAN // 1000 + 9, 1000), (3, 5), (2, SPAN + 301), (SPAN // 3, 3)],
}


def updates_of(rows, codec="float32", stated=None):
    q, form = len(rows), UpdateFormat(codec, rows.shape[1])
    payloads = [form.encode(row.astype(np.float32), Claim()) for row in rows]
    return Updates(form, range(q), payloads, np.full(q, 1 / q), 1, 0, 1, None, stated, np.zeros(q, np.uint8))


def matrices_of(vector, shapes):
    for shape, numbers in zip(shapes, np.split(vector, np.cumsum([*map(math.prod, shapes)])), strict=False):
        if numbers.size:
            matrix = numbers.reshape(*shape[:1] or [1], -1)
            if 1 in matrix.shape and matrix.size > WHOLE:
                body, rest = np.split(numbers, [numbers.size // COLUMNS * COLUMNS])
                yield from (one for one in (body.reshape(-1, COLUMNS), rest[:, None]) if one.size)
            else:
                yield matrix


def dense(side, most):
    """Returns one side as a matrix of signs. Each of its places must get an equal number of rows, or one more."""
    _, places, counts = np.unique(side.places, return_inverse=True, return_counts=True)
    assert (len(counts), set(abs(side.signs))) == (min(len(places), most), {1})
    assert np.ptp(counts) <= 1
    return (places == np.arange(len(counts))[:, None]) * side.signs


def folded_densely(fold, vector, shapes):
    stacks = {}
    for index, matrix in enumerate(matrices_of(vector.astype(float), shapes)):
        left, right = fold._sides[index]
        small = dense(left, ROWS) @ matrix @ dense(right, COLUMNS).T
        stacks.setdefault(small.shape, []).append(small)
    return [*map(np.stack, stacks.values())]


def assert_equals_dense_fold(shapes, codec, is_sized, seed=0):
    random, layout, fold = np.random.default_rng(seed), SizeFormat(shapes), Fold(shapes, bytes([seed]))
    codes = random.integers(CODE_OF_ONE - 12, CODE_OF_ONE + 12, layout.nbytes, np.uint8)
    stated = Statements(layout.parts, dict.fromkeys(range(3), codes)) if is_sized else None
    sent = updates_of(random.normal(size=(3, sum(map(math.prod, shapes)))), codec, stated)
    factors, scales = np.array([1, 0.5, 0.1]), np.sqrt(1 + whole(layout.parts, codes)) if is_sized else 1
    folded = fold.of(ShortenedUpdates.of(ShortenedUpdates.of(sent, factors=factors), factors=factors))
    for row, payload, factor in zip(folded, sent.payloads, factors, strict=True):
        expected = folded_densely(fold, factor**2 * scales * sent.form.decode(payload), shapes)
        assert fold.width == sum(one.size for one in expected)
        for stack, matrices in zip(fold.stacks, expected, strict=True):
            np.testing.assert_allclose(stack.of(row), matrices, atol=1e-5 * abs(matrices).max())


@pytest.mark.parametrize("is_sized", [False, True])
@pytest.mark.parametrize("name", [pytest.param(name, marks=[pytest.mark.long] * ("span" in name)) for name in LAYOUTS])
def test_fold_equals_the_product_of_dense_matrices(name, is_sized):
    assert_equals_dense_fold(LAYOUTS[name], "float32", is_sized)


@pytest.mark.long
@pytest.mark.parametrize("codec", CODECS)
def test_fold_reads_each_codec(codec):
    assert_equals_dense_fold([(7,), (SPAN // 1000 + 9, 1000), (3, 5)], codec, is_sized=True)


@pytest.mark.parametrize("seed", range(10))
def test_fold_of_random_shapes_equals_the_product_of_dense_matrices(seed):
    random, sides = np.random.default_rng(seed), [0, 1, 1, 3, ROWS, ROWS + 1, COLUMNS - 1, COLUMNS, COLUMNS + 1]
    shapes = [tuple(random.choice(sides, random.integers(3)).tolist()) for _ in range(12)]
    assert_equals_dense_fold(shapes, "float32", is_sized=seed % 2, seed=seed)


def test_small_matrix_stays_as_it_is():
    rows = np.random.default_rng(0).standard_normal((3, ROWS * COLUMNS), np.float32)
    assert np.array_equal(Fold([(ROWS, COLUMNS)], b"a").of(updates_of(rows)), rows)


@pytest.mark.parametrize("shape", [(5 * ROWS + 1, 3 * COLUMNS + 7), (9 * WHOLE + 77,)])
def test_products_have_a_small_error_that_differs_with_the_secret(shape):
    rows = np.zeros((3, math.prod(shape)))
    rows[0], rows[1], rows[2, ::WHOLE] = np.random.default_rng(0).normal(size=rows.shape[1]), 1, 1
    rows /= np.linalg.norm(rows, axis=1, keepdims=True)
    folded = [Fold([shape], bytes([secret])).of(updates_of(rows)) for secret in range(20)]
    errors = np.array([one @ one.T - rows @ rows.T for one in folded])
    assert len(set(errors[:, 0, 0])) == 20
    assert abs(errors[:, 0]).max() < 5 / WHOLE**0.5
    assert abs(errors.mean(axis=0)).max() < 1 / ROWS**0.5  # A constant matrix has the error of the shorter side.


def test_pull_that_one_fold_cannot_see_is_whole_in_the_others():
    shape = (ROWS, 2 * COLUMNS)
    known, pull = Fold([shape], b"known"), np.random.default_rng(0).normal(size=shape)
    right = dense(known._sides[0][1], COLUMNS)
    hidden = updates_of((pull - pull @ right.T @ right / 2).reshape(1, -1))
    length = np.linalg.norm(hidden.form.decode(hidden.payloads[0]))
    assert np.linalg.norm(known.of(hidden)) < 1e-5 * length
    for secret in (b"a", b"b"):
        assert np.linalg.norm(Fold([shape], secret).of(hidden)) == pytest.approx(length, rel=0.1)


@pytest.mark.parametrize("shapes", LAYOUTS.values(), ids=LAYOUTS)
def test_models_are_folded_as_their_differences_from_the_origin_are(shapes):
    random, fold = np.random.default_rng(0), Fold(shapes, b"secret")
    origin, *models = random.standard_normal((4, sum(map(math.prod, shapes))), np.float32)
    assert np.array_equal(fold.of_models(models, origin), fold.of(updates_of(np.array(models) - origin)))
