import numpy as np
import pytest

from p2pnode.arrays.vectors import digest_of
from p2pnode.masking.opening import Opening, Sum, piece, summed
from p2pnode.masking.rounding import rounded
from p2pnode.masking.scheme import VOTES, Scheme
from p2pnode.masking.votes import step_of
from tests.masking import COMMITTEES, fetched, integers, masked, opened, seeds_of, update
from tests.noisy_masking import noisy, noisy_integers, opened_under, plain_sum, tossed


def round_of(scheme, updates, bound):
    return {j: masked(scheme, j, rounded(scheme, vector, bound)) for j, vector in enumerate(updates)}


@pytest.mark.long
@pytest.mark.parametrize("committee", COMMITTEES)
@pytest.mark.parametrize("length", [1, 20_001])
def test_opened_sum_equals_the_plain_sum_bit_for_bit(committee, length):
    scheme = Scheme(*committee, length)
    xs = {j: integers(scheme, j) for j in range(scheme.f, scheme.n)}
    payloads = {j: masked(scheme, j, x) for j, x in xs.items()}
    plain = np.sum(list(xs.values()), 0)
    for member in (0, scheme.n // 2, scheme.n - 1):
        result = opened(scheme, payloads, member)
        assert [*result.histogram, *result.integers] == plain[: scheme.update.stop].tolist()


def test_all_holders_vouch_for_the_digest_of_the_piece():
    scheme = Scheme(5, 1, 1, 20_000)
    payloads = {j: masked(scheme, j, integers(scheme, j)) for j in range(4)}
    digests = {index: digest_of(fetched(scheme, payloads, index)) for index in range(5)}
    for member in range(5):
        held = scheme.held_by(member)
        assert Opening(payloads).add_own(seeds_of(payloads, member), held) == {index: digests[index] for index in held}


def test_missing_seed_leaves_the_opening_as_it_was():
    scheme = Scheme(3, 0, 1, 10)
    payloads = {j: masked(scheme, j, integers(scheme, j)) for j in range(3)}
    opening = Opening(payloads)
    with pytest.raises(KeyError):
        opening.add_own(seeds_of(payloads, 0), [0])
    assert opening.missing == {0, 1, 2}


def test_abstainers_are_left_out_and_too_few_updates_are_never_opened():
    scheme = Scheme(5, 1, 1, 10)
    payloads = {j: masked(scheme, j, integers(scheme, j), trained=j < 3) for j in range(5)}
    assert list(summed(scheme, payloads)) == [0, 1, 2]
    assert summed(scheme, {j: payloads[j] for j in range(1, 5)}) == {}
    two = {0: payloads[0], 1: payloads[1]}
    later = masked(scheme, 2, integers(scheme, 2), step=8)
    for refused in ({}, two, {**two, 3: payloads[3]}, {**two, 2: payloads[1]}, {**two, 2: later}):
        with pytest.raises(ValueError, match="enough members"):
            piece(refused, seeds_of(refused, 4), 0)
        with pytest.raises(ValueError, match="enough members"):
            Opening(refused)


def test_mean_is_that_of_the_clipped_updates():
    scheme, bound = Scheme(5, 1, 1, 400), 32.0
    updates = [update(scheme, j) for j in range(4)] + [1e30 * update(scheme, 4)]
    result = opened(scheme, round_of(scheme, updates, bound))
    lengths = [np.linalg.norm(vector.astype(float)) for vector in updates]
    clipped = np.mean([vector * min(1, bound / length) for vector, length in zip(updates, lengths, strict=True)], 0)
    assert result.next_bound(result.usual_length(bound)) == pytest.approx(np.median(lengths), rel=0.022)
    assert np.linalg.norm(result.mean(bound) - clipped) < 0.01 * np.linalg.norm(clipped)


@pytest.mark.parametrize("bound", [0.0, 1e-6])
def test_first_round_and_jump_of_the_rate_lose_nothing(bound):
    scheme = Scheme(5, 1, 1, 400)
    vector = update(scheme, 0)
    mean = opened(scheme, round_of(scheme, [vector] * 5, bound)).mean(bound)
    assert np.linalg.norm(mean - vector) < 0.03 * np.linalg.norm(vector)


def test_zero_update_does_not_count_as_one_that_hides_others():
    scheme = Scheme(3, 0, 1, 10)
    assert summed(scheme, round_of(scheme, [update(scheme, 0), np.zeros(10, np.float32), update(scheme, 2)], 0.0)) == {}


def test_without_byzantine_members_the_bound_clips_nobody():
    scheme = Scheme(3, 0, 1, 400)
    updates = [scale * update(scheme, 5 * j) for j, scale in enumerate((1, 1, 9))]
    first = opened(scheme, round_of(scheme, updates, 0.0))
    bound = first.next_bound(first.usual_length(0.0))
    mean, plain = opened(scheme, round_of(scheme, updates, bound)).mean(bound), np.mean(updates, 0)
    assert np.linalg.norm(mean - plain) < 0.01 * np.linalg.norm(plain)


@pytest.mark.long
@pytest.mark.parametrize(("committee", "length"), [((3, 0, 1), 1), ((5, 1, 1), 113), ((9, 2, 2), 30)])
def test_opened_sum_with_shared_noise_equals_the_plain_reference_bit_for_bit(committee, length):
    scheme = noisy(committee, length)
    payloads = {j: masked(scheme, j, noisy_integers(scheme, j)) for j in reversed(range(scheme.f, scheme.n))}
    plain, coin = plain_sum(scheme, payloads), tossed(payloads)
    for member in (0, scheme.n - 1):
        assert opened_under(coin, scheme, payloads, member).integers.tolist() == plain


def test_sum_with_shared_noise_needs_a_whole_decision_and_a_coin():
    scheme = noisy((5, 1, 1), 10)
    payloads = {j: masked(scheme, j, noisy_integers(scheme, j)) for j in range(4)}
    assert piece(payloads, seeds_of(payloads, 4), 0, bytes(32)).shape == (4 * 10,), "no slack, and no part alone"
    with pytest.raises(AssertionError):
        piece(payloads, seeds_of(payloads, 4), 0)
    del payloads[3]
    with pytest.raises(ValueError, match="enough members"):
        Opening(payloads, bytes(32))


@pytest.mark.parametrize("f", range(1, 6))
def test_f_members_decide_neither_the_bound_nor_half_of_the_mean_of_a_small_sum(f):
    """The honest members have sent zeros, and voted for the length 1. The others have sent as much as they may."""
    scheme = Scheme(3 * f + 2, f, 1, 1)
    for count in range(scheme.least_summed, scheme.n + 1):
        histogram = np.bincount([step_of(1)] * (count - f) + [VOTES - 1] * f).tolist()
        result = Sum(scheme, count, histogram, np.int32([f * scheme.radius]))
        assert result.usual_length(0.0) == result.usual_length(1.0) == 1
        assert 0 < result.mean(1.0)[0] < 0.5
