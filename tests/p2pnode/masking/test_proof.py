from itertools import combinations

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pnode.masking.proof import PRIME, interpolate, value_at
from p2pnode.masking.scheme import VOTES, Scheme
from tests.masking import COMMITTEES, convinced, integers, masked
from tests.noisy_masking import noisy, noisy_integers


def lies(scheme):
    """Integers that break a bound, some so that a narrow sum of squares would wrap to the true length."""
    honest = integers(scheme, 0).astype(np.int64)
    unused = scheme.entries - 1
    yield honest * np.where(np.arange(scheme.entries) < VOTES, 1, 2)
    for position, entry in ((unused, 1), (unused, 2**32), (unused, 2**54), (unused, -(2**55)), (5, 1), (5, 2**32)):
        x = honest.copy()
        x[position] = entry
        yield x
    yield np.random.default_rng(0).integers(-(2**63), 2**63, scheme.entries)


@pytest.mark.long
@pytest.mark.parametrize("committee", COMMITTEES)
def test_false_length_passes_at_2t_members_and_no_more(committee):
    scheme = Scheme(*committee, 30)
    choices = list(combinations(range(scheme.n), 2 * scheme.t))
    for number, x in enumerate(lies(scheme)):
        chosen = choices[37 * number % len(choices)]
        assert convinced(masked(scheme, 0, x, convinces=chosen)) == list(chosen)


@pytest.mark.long
@pytest.mark.hypothesis
@given(st.lists(st.integers(0, PRIME - 1), min_size=3, max_size=9), st.permutations(range(23)))
def test_interpolation_finds_the_polynomial(coefficients, members):
    *lower, leading = coefficients
    points = members[: len(lower)]
    assert interpolate(points, [value_at(coefficients, z) for z in points], leading) == lower


def noisy_lies(scheme):
    """Each part too long, also so that sums of 32 or 64 bits would wrap; and length moved from one to the other."""
    honest = noisy_integers(scheme, 0).astype(np.int64)
    for entries, _ in scheme.parts:
        for position, more in ((entries.stop - 1, 1), (entries.stop - 1, 2**32), (entries.start, -(2**62))):
            x = honest.copy()
            x[position] += more
            yield x
    yield np.roll(honest, scheme.entries // 2)


@pytest.mark.long
@pytest.mark.parametrize("committee", COMMITTEES)
def test_too_long_gradient_or_noise_passes_at_2t_members_and_no_more(committee):
    scheme = noisy(committee, 30)
    assert convinced(masked(scheme, 0, noisy_integers(scheme, 0))) == list(range(scheme.n))
    for x in noisy_lies(scheme):
        assert convinced(masked(scheme, 0, x)) == list(range(2 * scheme.t))


@pytest.mark.parametrize("part", [0, 1])
@pytest.mark.parametrize("bit", [64, 79])
def test_top_bits_of_a_masked_entry_count_in_its_length(part, bit):
    """They change no piece, and no square modulo 2⁶⁴."""
    scheme = noisy((5, 1, 1), 30)
    sent = masked(scheme, 0, noisy_integers(scheme, 0))
    sent.data[scheme.layout.high.start + 6 * scheme.parts[part].entries.start + bit // 8 - 4] ^= 1 << bit % 8
    assert convinced(sent) in ([], [0]), "y has the factor 0 at the first member"
