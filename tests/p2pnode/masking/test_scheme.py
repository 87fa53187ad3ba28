import math

import pytest

from p2pnode.masking.scheme import SETS_MAX, USUAL_ENTRY, Scheme
from tests.noisy_masking import noisy


@pytest.mark.parametrize(
    "numbers",
    [
        (2, 0, 1, 9),
        (4, 1, 1, 9),
        (8, 2, 2, 9),
        (9, 3, 1, 9),
        (5, 1, 0, 9),
        (13, 3, 3, 9),
        (5, 1, 1, 0),
        (25, 1, 1, 10**12),
    ],
)
def test_numbers_outside_the_specification_are_refused(numbers):
    with pytest.raises(ValueError, match="Scheme"):
        Scheme(*numbers)


@pytest.mark.parametrize("committee", [(3, 0, 1), (5, 1, 1), (8, 1, 1), (9, 2, 2), (23, 7, 2), (255, 84, 1)])
def test_masks_are_40_bits_longer_than_an_entry_and_honest_sums_of_them_fit(committee):
    scheme = Scheme(*committee, 10**9)
    assert 2**scheme.mask_bits >= 2**40 * USUAL_ENTRY
    assert len(scheme.sets) * 2 ** (scheme.mask_bits - 1) + scheme.radius < 2**55


def test_bytes_of_five_members():
    scheme = Scheme(5, 1, 1, 10**6)
    assert (scheme.nbytes, scheme.piece_bytes) == (7_008_658, 4_004_096)


SMALL = [(n, f, t) for n in range(3, 17) for f in range(6) for t in (1, 2, 3) if n >= max(2 * f + 2 * t + 1, 3 * f + t)]
ALLOWED = [(n, f, t) for n, f, t in SMALL if math.comb(n, t) <= SETS_MAX]


def test_smallest_sum_hides_two_updates_from_the_colluders_and_holds_an_honest_one():
    for n, f, t in ALLOWED:
        safe = [count for count in range(n + 1) if count - t >= 2 and count - f >= 1]
        assert Scheme(n, f, t, 9).least_summed == min(safe)


def test_shared_noise_needs_masks_that_resist_all_byzantine_members_and_a_sum_of_all_others():
    for n, f, t in ALLOWED:
        if t < f:
            with pytest.raises(ValueError, match="t ≥ f"):
                noisy((n, f, t), 9)
        else:
            assert noisy((n, f, t), 9).least_summed == n - f
