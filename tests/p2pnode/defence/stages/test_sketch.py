"""A sketch keeps inner products, also of vectors that were made to collide in a public one."""

import numpy as np
import pytest
from p2pnode.defence.stages.sketch import BUCKETS, Sketch

from p2pnode.aggregation.gradient_sizes import CODE_OF_ONE, Statements
from p2pnode.defence.updates import ShortenedUpdates, Updates
from p2pnode.training.gradient_weighting.sizes import SizeFormat
from p2pnode.updates.codecs import CODECS
from p2pnode.updates.kernels import SPAN
from p2pnode.updates.payload import Claim, UpdateFormat


def signs_of(sketch):
    return 1 - 2.0 * np.unpackbits(sketch._signs_in(slice(0, sketch._length)), bitorder="little")


def products(rows, secret, stated=None):
    (q, length), form = rows.shape, UpdateFormat("float32", rows.shape[1])
    payloads = [form.encode(row, Claim()) for row in rows]
    updates = Updates(form, range(q), payloads, np.full(q, 1 / q), 1, 0, 1, None, stated, np.ones(q))
    sketches = Sketch(length, secret).of(updates).astype(float)
    return sketches @ sketches.T


@pytest.mark.parametrize(("length", "secret"), [(1, b"a"), (BUCKETS, b"a"), (5 * BUCKETS + 3, None)])
def test_products_are_exact_for_a_small_model_and_without_a_secret(length, secret):
    rows = np.random.default_rng(0).normal(size=(3, length)).astype(np.float32)
    assert products(rows, secret) == pytest.approx(rows.astype(float) @ rows.T)


def test_error_is_small_for_dense_constant_and_colliding_vectors():
    length = 9 * BUCKETS + 77
    rows = np.zeros((4, length))
    rows[0], rows[1], rows[2, ::BUCKETS] = np.random.default_rng(0).normal(size=length), 1, 1
    rows[3, [5, 5 + BUCKETS]] = 1, -1
    rows /= np.linalg.norm(rows, axis=1, keepdims=True)
    errors = np.array([products(rows, bytes([secret])) - rows @ rows.T for secret in range(10)])
    assert 0 < abs(errors).max() < 5 / BUCKETS**0.5
    assert len(set(errors[:, 0, 0])) == 10


def test_product_counts_each_weight_by_one_plus_its_gradient_size():
    codes = np.uint8([CODE_OF_ONE + 16, CODE_OF_ONE - 8, CODE_OF_ONE])
    stated = Statements(SizeFormat([(3,)]).parts, dict.fromkeys(range(3), codes))
    assert products(np.eye(3), b"a", stated) == pytest.approx(np.diag([5, 1.5, 2]))


@pytest.mark.parametrize("codec", CODECS)
def test_sketch_is_the_signed_sum_of_the_shortened_updates_in_each_bucket(codec):
    length, random = SPAN + BUCKETS + 77, np.random.default_rng(0)
    form, sketch, factors = UpdateFormat(codec, length), Sketch(length, b"a"), np.array([1, 0.25])
    payloads = [form.encode(random.standard_normal(length, np.float32), Claim()) for _ in factors]
    updates = Updates(form, range(2), payloads, np.full(2, 0.5), 1, 0, 1, None, None, np.ones(2))
    buckets = (np.repeat(sketch._places, BUCKETS)[:length] + np.arange(length)) % BUCKETS
    sums = [np.bincount(buckets, form.decode(one) * signs_of(sketch)[:length]) for one in payloads]
    assert np.allclose(sketch.of(ShortenedUpdates.of(updates, factors=factors)), factors[:, None] * sums, atol=1e-4)
