"""Vectors are rounded to the nearest value of the wire dtype, to the bit, and converted back exactly."""

import tracemalloc

import numpy as np
import pytest

from p2pnode.arrays.vectors import digest_of, digest_of_parts, from_wire, is_finite, to_wire, wire_bytes
from p2pnode.protocols.header import BFLOAT16, FLOAT16, FLOAT32, INT8, Slot

SHORT = [BFLOAT16, FLOAT16]
SLOT = Slot(0)
LARGEST = {BFLOAT16: 3.3895313892515355e38, FLOAT16: 65504.0}
INFINITY = {BFLOAT16: 0x7F80, FLOAT16: 0x7C00}
EVERY = np.arange(2**16, dtype=np.uint16)
"""The bits of every two-byte float."""


def floats(bits):
    return np.asarray(bits, np.uint32).view(np.float32)


def bits(rounded):
    return rounded.view(np.uint16).tolist()


def of_bits(pattern, dtype):
    return pattern if dtype == BFLOAT16 else pattern.view(np.float16)


def by_hand(vector, dtype):
    """Rounded to nearest, ties to even, in integers: what lies in range."""
    if dtype == FLOAT16:
        return vector.astype(np.float16).view(np.uint16)
    raw = vector.view(np.uint32).astype(np.uint64)
    return ((raw + 0x7FFF + (raw >> 16 & 1)) >> 16).astype(np.uint16)


@pytest.mark.long
@pytest.mark.parametrize("dtype", SHORT)
@pytest.mark.parametrize("length", [1, 7, 64, 100_003])
def test_rounding_is_to_nearest_ties_to_even(dtype, length):
    random = np.random.default_rng(length)
    for spread in (1e-45, 1e-38, 6e-8, 1e-3, 1.0, 1e4):  # subnormal numbers included
        vector = (random.standard_normal(length) * spread).astype(np.float32)
        assert bits(to_wire(vector, dtype, SLOT)) == by_hand(vector, dtype).tolist()


def test_ties_go_to_even():
    ties = floats([0x3F808000, 0x3F818000, 0x3F808001, 0x3F807FFF, 0xBF808000, 0x00008000, 0x00018000])
    assert bits(to_wire(ties, BFLOAT16, SLOT)) == [0x3F80, 0x3F82, 0x3F81, 0x3F80, 0xBF80, 0x0000, 0x0002]
    ties = np.array([2049, 2051, 2049.001, 2**-25, 3 * 2**-25], np.float32)
    assert (
        bits(to_wire(ties, FLOAT16, SLOT))
        == np.array([2048, 2052, 2050, 0, 2**-23], np.float16).view(np.uint16).tolist()
    )


@pytest.mark.parametrize("dtype", SHORT)
def test_every_finite_value_survives_the_round_trip(dtype):
    finite = EVERY[INFINITY[dtype] > (EVERY & 0x7FFF)]
    wide = from_wire(of_bits(finite, dtype))
    assert wide.dtype == np.float32
    assert bits(to_wire(wide, dtype, SLOT)) == finite.tolist()
    exact = finite.astype(np.uint32) << 16
    assert wide.tobytes() == (floats(exact) if dtype == BFLOAT16 else finite.view(np.float16).astype("f4")).tobytes()


@pytest.mark.parametrize("dtype", SHORT)
def test_values_out_of_range_are_clipped_with_a_warning(dtype):
    warnings = []
    largest = LARGEST[dtype]
    beyond = np.array([1, np.finfo(np.float32).max, -np.finfo(np.float32).max, largest * 1.0001, largest], np.float32)
    assert from_wire(to_wire(beyond, dtype, SLOT, warnings.append)).tolist() == [1, largest, -largest, largest, largest]
    (warning,) = warnings
    assert warning.startswith("3 of 5 numbers are beyond")
    to_wire(beyond[[0, 4]], dtype, SLOT, pytest.fail)
    strange = np.array([np.inf, -np.inf, np.nan], np.float32)  # stay, so that peers notice them
    np.testing.assert_array_equal(from_wire(to_wire(strange, dtype, SLOT)), strange)


def test_float32_is_not_copied():
    vector = np.array([1, np.inf, 3e38], np.float32)
    assert to_wire(vector, FLOAT32, SLOT, pytest.fail) is vector
    assert from_wire(vector) is vector


@pytest.mark.parametrize("dtype", SHORT)
def test_rounded_vector_shares_no_memory(dtype):
    vector = np.ones(5, np.float32)
    rounded = to_wire(vector, dtype, SLOT)
    rounded[:] = 0
    assert vector.tolist() == [1] * 5
    assert rounded.nbytes == 10
    wide = from_wire(rounded)
    wide[:] = 2
    assert from_wire(rounded).tolist() == [0] * 5


@pytest.mark.long
@pytest.mark.parametrize(("array", "infinity"), [(np.uint16, 0x7F80), (np.float16, 0x7C00)])
def test_is_finite_is_exact_for_every_two_byte_float(array, infinity):
    largest = infinity - 1
    for rest in (0, largest, 0x8000 | largest):
        vector = np.full(3, rest, np.uint16)
        for bits in range(0, 2**16, 1 if rest == 0 else 127):
            vector[1] = bits
            assert is_finite(vector.view(array)) == (bits & 0x7FFF < infinity), hex(bits)


@pytest.mark.parametrize("array", [np.float32, np.uint16, np.float16])
def test_is_finite_makes_no_copy(array):
    vector = np.zeros(1_000_000, array)
    tracemalloc.start()
    try:
        assert is_finite(vector)
        assert tracemalloc.get_traced_memory()[1] < 100_000
    finally:
        tracemalloc.stop()


def in_integers(numbers, slot=SLOT):
    return from_wire(to_wire(np.asarray(numbers, np.float32), INT8, slot))


@pytest.mark.parametrize("length", [1, 127, 128, 129, 1000])
def test_each_block_of_integers_has_its_own_scale(length):
    vector = np.random.default_rng(length).standard_normal(length).astype(np.float32)
    vector[128:256] *= 1e6
    rounded = to_wire(vector, INT8, SLOT)
    assert rounded.nbytes == wire_bytes(length, INT8) == length + 4 * -(-length // 128)
    wide = from_wire(rounded)
    for begin in range(0, length, 128):
        block = vector[begin : begin + 128]
        assert np.abs(wide[begin : begin + 128] - block).max() < np.abs(block).max() / 126
    some = np.arange(0, length, 7)
    assert from_wire(rounded, some).tolist() == wide[some].tolist()


@pytest.mark.long
def test_integers_are_right_on_average():
    vector = np.linspace(-1, 1, 128, dtype=np.float32)
    mean = np.mean([in_integers(vector, Slot(step)) for step in range(2000)], axis=0)
    assert np.abs(mean - vector).max() < 1e-3  # four standard deviations are 7e-4, and a scale is 8e-3


def test_close_vectors_stay_close_in_integers():
    """Members that drew different random numbers would differ in half of all integers."""
    vector = np.random.default_rng(0).standard_normal(100_000).astype(np.float32)
    apart = np.abs(in_integers(vector) - in_integers(vector + np.float32(1e-5)))
    assert 0 < np.mean(apart > 1e-3) < 2e-3


def test_integers_of_each_slot_are_drawn_apart():
    vector = np.linspace(-1, 1, 1000, dtype=np.float32)
    slots = [Slot(0), Slot(1), Slot(0, 1), Slot(0, 0, 1)]
    assert len({in_integers(vector, slot).tobytes() for slot in slots}) == len(slots)


def test_integers_of_any_finite_vector_are_finite():
    most = float(np.finfo(np.float32).max)
    assert in_integers([most, -most]).tolist() == pytest.approx([most, -most], rel=1 / 127)
    assert in_integers([0, 0]).tolist() == in_integers([1e-45, -1e-45]).tolist() == [0, 0]


@pytest.mark.parametrize("strange", [np.nan, np.inf, -np.inf])
def test_integers_of_a_vector_that_is_not_finite_are_noticed(strange):
    vector = np.ones(1000, np.float32)
    assert is_finite(to_wire(vector, INT8, SLOT))
    vector[700] = strange
    assert not is_finite(to_wire(vector, INT8, SLOT))


@pytest.mark.parametrize("scale", [3e36, -3e36])
def test_scale_that_makes_integers_infinite_is_not_finite(scale):
    vector = np.concatenate([np.array([scale], np.float32).view(np.int8), np.array([-128], np.int8)])
    with np.errstate(over="ignore"):
        assert not np.isfinite(from_wire(vector)).all()
    assert not is_finite(vector)


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("others", [1.0, 3e38, -3e38], ids=["small", "sum overflows", "sum overflows below"])
def test_each_number_decides_whether_a_vector_is_finite_and_not_their_sum(others):
    vector = np.full(70, others, np.float32)
    assert is_finite(vector)
    for index in range(len(vector)):
        for bad in (np.nan, np.inf, -np.inf):
            vector[index] = bad
            assert not is_finite(vector)
        vector[index] = others


@pytest.mark.long
@pytest.mark.parametrize("threads", [1, 2, 64])
@pytest.mark.parametrize("lengths", [(), (0, 5), (32, 2**23 + 7, 0, 2**23, 3)])
def test_digest_of_parts_is_that_of_the_whole(lengths, threads):
    whole = np.random.default_rng(0).integers(256, size=sum(lengths), dtype=np.uint8)
    assert digest_of_parts(np.split(whole, np.cumsum(lengths, dtype=int)), threads) == digest_of(whole)


def test_int8_of_a_long_vector_takes_the_uniform_numbers_of_its_slot_in_their_order():
    vector = np.where(np.arange(200_001) % 128, 0.5, 127).astype(np.float32)
    uniform = np.random.default_rng([3, 0, 1]).random(len(vector), np.float32)
    assert np.array_equal(from_wire(to_wire(vector, INT8, Slot(3, 0, 1))), np.floor(vector + uniform).clip(max=127))
