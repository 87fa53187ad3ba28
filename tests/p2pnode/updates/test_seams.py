"""No tensor's precision depends on another tensor."""

import math

import numpy as np
import pytest

from p2pnode.updates.codecs import CODECS
from p2pnode.updates.kernels import BLOCK, SPAN
from p2pnode.updates.payload import Claim, UpdateFormat
from tests.p2pnode.defence.network import model_of

SIDES = [0, 1, 1, 2, 7, 64, 127, 128, 129, 300]


def drawn_model(seed):
    """Returns the shapes of a model, the place of each tensor, and each weight's rate. Rates differ a millionfold."""
    random = np.random.default_rng(seed)
    shapes = [(9,), *(random.choice(SIDES, random.integers(3)).tolist() for _ in range(random.integers(1, 12)))]
    sizes = [*map(math.prod, shapes)]
    tensors = [slice(stop - size, stop) for size, stop in zip(sizes, np.cumsum(sizes), strict=True) if size]
    return shapes, tensors, np.repeat(10 ** random.uniform(-8, -2, len(sizes)), sizes).astype(np.float32)


@pytest.mark.parametrize("codec", CODECS)
@pytest.mark.parametrize("seed", range(20))
def test_tensor_decodes_alike_whatever_the_others_hold(codec, seed):
    shapes, tensors, rates = drawn_model(seed)
    form, random = UpdateFormat(codec, len(rates), shapes), np.random.default_rng(seed)
    update = rates * random.standard_normal(len(rates), np.float32)
    whole = form.decode(form.encode(update, Claim()))
    for tensor in tensors:
        other = 1e6 * random.standard_normal(len(rates), np.float32)
        other[tensor] = update[tensor]
        assert np.array_equal(form.decode(form.encode(other, Claim()))[tensor], whole[tensor])


def moves_of(codec, shapes, rates, seed):
    """Four sites send an update that they mostly agree on, in the middle of a run."""
    model, random = model_of(shapes, codec), np.random.default_rng(seed)
    updates = rates * (random.standard_normal(len(rates)) + random.standard_normal((4, len(rates))) / 4)
    model.advance(50, {member: model.format.encode(np.float32(one), Claim()) for member, one in enumerate(updates)})
    return model.vector


def test_each_tensor_that_moves_under_float32_moves_alike_under_the_default():
    for seed in range(200):
        shapes, tensors, rates = drawn_model(seed)
        exact, coded = (moves_of(codec, shapes, rates, seed) for codec in ("float32", "int2"))
        for tensor in tensors:
            assert (exact[tensor].any(), coded[tensor].any()) == (True, True), seed
            assert np.linalg.norm(coded[tensor] - exact[tensor]) < np.linalg.norm(rates[tensor]), seed


def test_seam_leaves_no_rounding_error_and_is_sampled_exactly():
    shapes = [(SPAN + 5,), (1,), (SPAN - 6,), (BLOCK + 3,), (2,)]
    form = UpdateFormat("int2", length := sum(map(math.prod, shapes)), shapes)
    update = np.random.default_rng(0).standard_normal(length, np.float32)
    payload, seams = form.take(residual := update.copy(), Claim()), np.r_[SPAN : SPAN + BLOCK, length - 5 : length]
    assert np.array_equal(np.flatnonzero(residual == 0), seams)
    assert np.array_equal(form.sample([payload], seams)[0], update[seams])
    assert form.nbytes == UpdateFormat("int2", length).nbytes + 2 * 4 * BLOCK


@pytest.mark.parametrize("number", [np.nan, np.inf, -(2.0**41)])
def test_seam_with_an_unbounded_number_is_invalid(number):
    form = UpdateFormat("int2", 300, [(100,), (200,)])
    payload = form.encode(np.ones(300, np.float32), Claim())
    assert form.is_valid(payload)
    payload[-4:] = np.float32([number]).view(np.uint8)
    assert not form.is_valid(payload)


def test_format_without_shapes_reads_the_codes_of_any_payload():
    update, plain = np.random.default_rng(0).standard_normal(300, np.float32), UpdateFormat("int4", 300)
    payload = UpdateFormat("int4", 300, [(100,), (200,)]).encode(update, Claim())
    assert np.array_equal(payload[: plain.nbytes], plain.encode(update, Claim()))


@pytest.mark.parametrize("codec", CODECS)
@pytest.mark.parametrize("number", [np.inf, -3e38, np.nan])
@pytest.mark.parametrize("place", [0, 299])
def test_overflowed_residual_saturates_and_only_nan_is_invalid(codec, number, place):
    form, residual = UpdateFormat(codec, 300, [(100,), (200,)]), np.ones(300, np.float32)
    residual[place] = number
    assert form.is_valid(form.take(residual, Claim())) != np.isnan(number)
    assert np.isnan(number) or abs(residual).max() < 2.0**40


@pytest.mark.parametrize("codec", CODECS)
def test_payload_from_before_the_seams_keeps_its_numbers(codec):
    plain, form = UpdateFormat(codec, 300), UpdateFormat(codec, 300, [(100,), (190,), (10,)])
    old = plain.encode(np.random.default_rng(0).standard_normal(300, np.float32), Claim(3, 4))
    new = form.with_seams(np.concatenate([old, np.full(2000, 7, np.uint8)]))
    assert (form.is_valid(new), form.claim(new)) == (True, (3, 4))
    assert np.array_equal(form.decode(new), plain.decode(old))
    assert form.with_seams(old[:-1]) is None
