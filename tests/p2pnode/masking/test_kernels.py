import numpy as np
import pytest

from p2pnode.masking.kernels import CHUNK, Rows
from p2pnode.masking.scheme import Scheme
from tests.masking import joined, plain_c
from tests.noisy_masking import noisy, wide

LARGEST = [(5, 1, 1), (255, 0, 1), (23, 0, 2), (12, 0, 3), (10, 0, 4)]
PATTERNS = {"lowest": (0, b"\0\0\x80"), "highest": (255, b"\xff\xff\x7f"), "minus one": (255, b"\xff\xff\xff")}


def plain_rows(rows, scheme, entries):
    unused = [0, *[56 - scheme.mask_bits] * (len(rows.low) - 1)]
    planes = zip(rows.low[:, : 4 * entries], rows.high[:, : 3 * entries], unused, strict=True)
    return np.array([joined(low.tobytes(), high.tobytes(), bits) for low, high, bits in planes], object)


def factors_at_the_last_member(scheme):
    z = scheme.n - 1
    return [z**scheme.t, *(sum(c * z**power for power, c in enumerate(plain_c(members))) for members in scheme.sets)]


@pytest.mark.parametrize("committee", LARGEST)
@pytest.mark.parametrize("pattern", PATTERNS)
def test_squares_of_extreme_entries_are_exact_in_a_whole_chunk(committee, pattern):
    scheme = Scheme(*committee, CHUNK)
    rows, factors = Rows(scheme, len(scheme.sets)), factors_at_the_last_member(scheme)
    rows.low[:], rows.high[:] = PATTERNS[pattern][0], np.frombuffer(PATTERNS[pattern][1] * rows.size, np.uint8)
    (v,) = np.array(factors, object) @ plain_rows(rows, scheme, 1)
    assert rows.squared_length(factors, rows.size) == rows.size * v * v


@pytest.mark.long
@pytest.mark.parametrize("committee", LARGEST)
def test_kernels_equal_plain_integers_on_random_bytes(committee):
    scheme, random = Scheme(*committee, 1), np.random.default_rng(0)
    rows = Rows(scheme, len(scheme.sets))
    for plane in (rows.low, rows.high, rows.x.view(np.uint8)):
        plane[:] = random.integers(0, 256, plane.shape)
    plain, factors = plain_rows(rows, scheme, 128), random.integers(1 - 2**13, 2**13, len(rows.low)).tolist()
    v = np.array(factors, object) @ plain
    assert rows.squared_length(factors, 128) == v @ v

    rows.subtract(128)
    y = rows.x[:128].astype(object) - plain[1:].sum(0)
    assert plain_rows(rows, scheme, 128)[0].tolist() == ((y + 2**55) % 2**56 - 2**55).tolist()


WIDE_PATTERNS = {
    "lowest": (0, b"\0\0\0\0\0\x80"),
    "highest": (255, b"\xff\xff\xff\xff\xff\x7f"),
    "minus one": (255, b"\xff" * 6),
    "middle digit": (255, b"\xff\xff\xff\0\0\0"),
    "top digit": (0, b"\0\0\0\xff\xff\xff"),
}


def wide_rows(rows, scheme, entries):
    unused = [0, *[len(scheme.sets).bit_length()] * (len(rows.low) - 1)]
    planes = zip(rows.low[:, : 4 * entries], rows.high[:, : 6 * entries], unused, strict=True)
    return np.array([wide(low.tobytes(), high.tobytes(), bits) for low, high, bits in planes], object)


def assert_subtracts_in_80_bits(rows, scheme, entries):
    y = rows.x[:entries].astype(object) - wide_rows(rows, scheme, entries)[1:].sum(0)
    rows.subtract(entries)
    assert wide_rows(rows, scheme, entries)[0].tolist() == ((y + 2**79) % 2**80 - 2**79).tolist()


@pytest.mark.long
@pytest.mark.parametrize("committee", LARGEST)
def test_kernels_of_80_bits_are_exact_for_extreme_entries(committee):
    scheme = noisy(committee, CHUNK)
    rows, factors = Rows(scheme, len(scheme.sets)), factors_at_the_last_member(scheme)
    rows.x[:16] = np.resize([0, 1, -1, 2**31, -(2**32), 2**56, 2**63 - 1, -(2**63)], 16)
    for low, high in WIDE_PATTERNS.values():
        rows.low[:], rows.high[:] = low, np.frombuffer(high * rows.size, np.uint8)
        (v,) = np.array(factors, object) @ wide_rows(rows, scheme, 1)
        assert abs(v) < 2**93
        assert rows.squared_length(factors, rows.size) == rows.size * v * v
        assert_subtracts_in_80_bits(rows, scheme, 16)


@pytest.mark.long
@pytest.mark.parametrize("committee", LARGEST)
def test_kernels_of_80_bits_equal_plain_integers_on_random_bytes(committee):
    scheme, random = noisy(committee, 1), np.random.default_rng(0)
    rows = Rows(scheme, len(scheme.sets))
    for plane in (rows.low, rows.high, rows.x.view(np.uint8)):
        plane[:] = random.integers(0, 256, plane.shape)
    factors = random.integers(1 - 2**13, 2**13, len(rows.low)).tolist()
    v = np.array(factors, object) @ wide_rows(rows, scheme, 128)
    assert rows.squared_length(factors, 128) == v @ v
    assert_subtracts_in_80_bits(rows, scheme, 128)
