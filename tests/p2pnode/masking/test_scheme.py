import pytest

from p2pnode.masking.scheme import USUAL_ENTRY, Scheme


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
