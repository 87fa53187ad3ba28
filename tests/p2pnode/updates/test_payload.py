import math

import numpy as np
import pytest

from p2pnode.config.consensus import CODECS
from p2pnode.network.compression import Compressor
from p2pnode.updates.codecs.codec import MAGNITUDE_MAX
from p2pnode.updates.kernels import BLOCK, CHUNK, SPAN
from p2pnode.updates.payload import Claim, Reader, UpdateFormat
from tests.p2pnode.defence.network import model_of

each_codec = pytest.mark.parametrize("codec", CODECS)


def normal(length, seed=0):
    return np.random.default_rng(seed).standard_normal(length, np.float32)


@pytest.mark.long
@pytest.mark.parametrize(("codec", "error"), [("int4", 1 / 14), ("int8", 1 / 254), ("float32", 0)])
@pytest.mark.parametrize("length", [1, 127, 128, 129, CHUNK + 300])
def test_error_is_half_a_level_of_the_numbers_own_block(codec, error, length):
    form, blocks = UpdateFormat(codec, length), np.arange(length) // 128
    vector = normal(length) * np.float32(10) ** (blocks % 20 - 12).astype(np.float32)
    payload = form.encode(vector, Claim(3, 70))
    assert form.is_valid(payload)
    assert form.claim(payload) == (3, 70)
    largest = np.maximum.reduceat(abs(vector), range(0, length, 128))[blocks]
    assert (abs(form.decode(payload) - vector) <= 1.01 * error * largest).all()


@pytest.mark.parametrize(
    ("codec", "block", "numbers"),
    [
        ("int4", b"\x00\x3f\x1f" + b"\x88" * 63, {0: 3.5, 64: -3.5}),
        ("int8", b"\x00\x3f\xff\x7f" + b"\x80" * 126, {0: 63.5, 1: -0.5}),
        ("int2", b"\x00\x3f\x79" + b"\x88" * 63, {0: 0.5, 64: -0.5}),
    ],
)
def test_bytes_keep_their_meaning(codec, block, numbers):
    decoded = UpdateFormat(codec, 128).decode(np.frombuffer(bytes(16) + block, np.uint8))
    assert {index: number for index, number in enumerate(decoded) if number} == numbers


SHAPES = {
    "normal": lambda rng, length: rng.standard_normal(length),
    "heavy tails": lambda rng, length: rng.standard_t(3, length),
    "uniform": lambda rng, length: rng.uniform(-1, 1, length),
    "signs": lambda rng, length: rng.choice([-1.0, 1.0], length),
    "half zeros": lambda rng, length: rng.standard_normal(length) * rng.integers(2, size=length),
}


@pytest.mark.parametrize(("codec", "bits"), [("int2", 2.05), ("int4", 4.13), ("sparse", 1.8)])
@pytest.mark.parametrize("shape", SHAPES)
def test_bits_that_a_link_sends_for_a_parameter(codec, bits, shape):
    vector = SHAPES[shape](np.random.default_rng(0), 2**18).astype(np.float32)
    payload, link = UpdateFormat(codec, len(vector)).encode(vector, Claim()), Compressor()
    sent = sum(map(len, link.frames(payload, 0))) if link.pays(payload) else len(payload)
    assert 8 * sent <= bits * len(vector)


@pytest.mark.parametrize("seed", range(10))
def test_two_bits_keep_zeros_and_signs_and_err_by_half_a_step(seed):
    rng, form = np.random.default_rng(seed), UpdateFormat("int2", 100 * 128)
    shapes = rng.choice(list(SHAPES), 100)
    blocks = np.float32([SHAPES[one](rng, 128) * (rng.random(128) < rng.random() ** 2) for one in shapes])
    blocks *= np.float32(10) ** rng.integers(-15, 9, (100, 1))
    sent = form.decode(form.encode(blocks.ravel(), Claim())).reshape(blocks.shape)
    assert not sent[blocks == 0].any()
    assert (np.sign(sent) != -np.sign(blocks))[blocks != 0].all()
    usual, largest = np.sqrt(np.square(blocks, dtype=float).mean(1)), abs(blocks).max(1)
    assert (abs(sent - blocks).max(1) <= 0.505 * np.maximum(1.25 * usual, largest / 7)).all()


@each_codec
def test_numbers_of_one_magnitude_are_sent(codec):
    form, signs = UpdateFormat(codec, 256), np.sign(normal(256))
    assert form.decode(form.encode(signs, Claim())) == pytest.approx(signs, rel=0.01)


@pytest.mark.long
@each_codec
def test_error_feedback_sends_what_one_update_rounds_away(codec):
    form, update = UpdateFormat(codec, 200), normal(200) / 50
    update[::50] = 1
    residual, sent = np.zeros((2, 200), np.float32)
    for _ in range(1000):
        residual += update
        sent += form.decode(form.take(residual, Claim()))
    assert abs(sent / 1000 - update).max() < 0.01


@pytest.mark.long
@each_codec
@pytest.mark.parametrize("number", [np.nan, -np.nan, np.inf, -np.inf, 3.4e38, -3.4e38, 1e-45, 0.0])
def test_exactly_the_finite_vectors_become_valid(codec, number):
    form, vector = UpdateFormat(codec, 300), np.zeros(300, np.float32)
    vector[-1] = number
    payload = form.encode(vector, Claim())
    assert form.is_valid(payload) == np.isfinite(number)
    assert not form.is_valid(payload[:-1])
    assert not form.decode(payload)[:256].any()


@pytest.mark.long
@each_codec
def test_damaged_bytes_are_invalid_or_bounded(codec):
    form, rng, valid = UpdateFormat(codec, 130), np.random.default_rng(0), 0
    for _ in range(500):
        payload = form.encode(normal(130) * np.float32(1e30), Claim())
        payload[rng.integers(len(payload), size=6)] = rng.integers(256, size=6)
        if form.is_valid(payload):
            valid += 1
            Reader(form, [payload]).decode(slice(0, 130), rows := np.empty((1, 256), np.float32))
            assert abs(rows).max() <= MAGNITUDE_MAX
            assert not rows[0, 130:].any()
    assert 0 < valid < 500


@pytest.mark.parametrize("place", [0, 5 * SPAN, -1])
def test_threads_find_one_invalid_number_anywhere(place, grant):
    grant(2)
    form, vector = UpdateFormat("float32", 9 * SPAN + 5), np.zeros(9 * SPAN + 5, np.float32)
    assert form.is_valid(form.encode(vector, Claim()))
    vector[place] = np.nan
    assert not form.is_valid(form.encode(vector, Claim()))


@pytest.mark.parametrize("codec", CODECS)
@pytest.mark.parametrize("length", [1, 129, 100_003])
def test_sample_has_the_decoded_values(codec, length):
    form, random = UpdateFormat(codec, length), np.random.default_rng(0)
    payloads = [form.encode(random.standard_normal(length, np.float32), Claim()) for _ in range(2)]
    coordinates = np.unique([*random.integers(length, size=500), length - 1])
    assert np.array_equal(form.sample(payloads, coordinates), [form.decode(one)[coordinates] for one in payloads])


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
