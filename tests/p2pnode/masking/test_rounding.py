import math
from random import Random

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from hypothesis.extra.numpy import arrays

from p2pnode.masking.rounding import rounded, with_noise
from p2pnode.masking.scheme import VOTES, Scheme
from tests.masking import update
from tests.noisy_masking import NOISE, noisy

FINITE = st.floats(width=32, allow_nan=False, allow_infinity=False)


@pytest.mark.long
@pytest.mark.hypothesis
@given(arrays(np.float32, st.integers(1, 300), elements=FINITE), st.floats(0, 2**25), st.sampled_from([0, 90, 255]))
def test_lengths_are_exact_and_entries_are_the_clipped_ones(vector, bound, byte):
    scheme = Scheme(3, 0, 1, len(vector))
    x = rounded(scheme, vector, bound, lambda count: bytes([byte]) * count).astype(np.int64)
    assert [x[part.entries] @ x[part.entries] for part in scheme.parts] == [1, scheme.radius**2]
    assert x[:VOTES].sum() == 1
    wide = vector.astype(float)
    exact = wide * scheme.radius * 255 / 256 / max(np.linalg.norm(wide), bound, 1e-60)
    assert np.abs(x[scheme.update] - exact).max() < 1
    assert not x[scheme.update][vector == 0].any()


def test_entries_far_below_the_unit_keep_their_mean():
    scheme = Scheme(3, 0, 1, 40_000)
    x = rounded(scheme, np.full(40_000, -0.1, np.float32), 255 * 200.0, Random(0).randbytes)
    assert x[scheme.update].mean() == pytest.approx(-0.1, abs=0.005)


def test_rounding_cannot_be_repeated():
    """Else the entries that went up would name their site in the sum."""
    scheme = Scheme(3, 0, 1, 1000)
    one, other = (rounded(scheme, update(scheme, 0), 0.0)[scheme.update] for _ in range(2))
    assert (one != other).mean() > 0.2


def test_strided_update_is_read_whole():
    scheme = Scheme(3, 0, 1, 300)
    strided = update(Scheme(3, 0, 1, 600), 0)[::2]
    assert np.array_equal(rounded(scheme, strided, 1.0, bytes), rounded(scheme, strided.copy(), 1.0, bytes))


@pytest.mark.parametrize("number", [np.nan, np.inf])
def test_non_finite_update_is_refused(number):
    with pytest.raises(ValueError, match="NaN or infinity"):
        rounded(Scheme(3, 0, 1, 2), np.array([1, number], np.float32), 1.0)


@pytest.mark.long
@pytest.mark.parametrize("length", [1, 16, 100])
def test_one_sample_moves_the_integers_by_k_at_most(length):
    """Sums inside and beyond G, and entries just below a whole unit, where rounding adds most."""
    scheme, random = noisy((5, 1, 1), length), np.random.default_rng(0)
    sample, root, zero = scheme.shares.sample, math.ceil(math.sqrt(length)), np.zeros(length, np.int32)
    moves = []
    for trial in range(300):
        direction, step = (each / np.linalg.norm(each) for each in random.normal(size=(2, length)))
        total = direction * random.choice([0.1, 3, 4, 5, 1e6])
        if trial % 2:
            total, step = (np.floor(abs(total) * sample) + 0.99) / sample, abs(step)
        pair = [each.astype(np.float32) for each in (total, total + step)]
        if np.linalg.norm(pair[1].astype(float) - pair[0]) <= 1 + 1e-6:
            without, within = (with_noise(scheme, each, zero)[:length].astype(float) for each in pair)
            moves.append(np.linalg.norm(within - without))
    assert sample <= max(moves) <= sample + root
    assert scheme.shares.deviation * math.sqrt(2) == pytest.approx(NOISE.multiplier * (sample + root))


def test_gradient_is_shortened_to_g_and_rounded_towards_zero_and_both_lengths_are_exact():
    scheme, noise = noisy((5, 1, 1), 4), np.array([5, -7, 0, 900], np.int32)
    for gradient, expected in (
        ([0.0, 0, 0, 0], [0, 0, 0, 0]),
        ([1.9 / 512, -1.9 / 512, 0.9 / 512, 1], [1, -1, 0, 512]),
        ([3e37, -4e37, 0, 0], [1228, -1638, 0, 0]),
    ):
        x = with_noise(scheme, np.array(gradient, np.float32), noise).astype(np.int64)
        assert (x[:4].tolist(), x[128:132].tolist()) == (expected, noise.tolist())
        assert [part @ part for part in np.split(x, 2)] == [radius**2 for radius in scheme.shares.radii]
