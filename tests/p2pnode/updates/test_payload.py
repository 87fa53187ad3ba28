import numpy as np
import pytest

from p2pnode.config.consensus import CODECS
from p2pnode.network.compression import Compressor
from p2pnode.updates.codecs.codec import MAGNITUDE_MAX
from p2pnode.updates.kernels import CHUNK, SPAN
from p2pnode.updates.payload import Claim, Reader, UpdateFormat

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
