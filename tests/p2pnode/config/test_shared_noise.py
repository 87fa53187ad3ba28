import math
from itertools import product

import pytest

from p2pnode.config.genesis import Training
from p2pnode.config.shared_noise import Noise, Shares, require_sound, round_failure
from tests.raising import raises

DELTA, ROUNDS = 1e-5, 100
FAILURE = round_failure(DELTA, ROUNDS)


def specified(n, f, t, d, sigma, reach):
    """κ, s, B_g and B_z by the table of symbols; None if no κ fits."""
    r, b = math.ceil(math.sqrt(d)), 80 - math.comb(n, t).bit_length()
    for kappa in (256, 128, 64, 32, 16, 8):
        s = sigma * ((kappa + 1) * r) / math.sqrt(n - 2 * f - t)
        gradient, noise = math.floor(reach * kappa * r) + 2, math.ceil(s * (r + 10)) + r
        eta = 2 * n * (d * (gradient + 12 * s) + 144 * (gradient + noise)) / 2**b
        if n * (gradient + noise) < 2**31 and s >= 16 and eta <= DELTA / (200 * ROUNDS):
            return kappa, s, gradient, noise
    return None


def test_sizes_follow_the_table_of_symbols():
    seen = set()
    for committee, d, sigma, reach in product(
        [(3, 0, 1), (5, 1, 1), (13, 2, 2), (255, 0, 1)],
        [1, 12, 100, 101, 10**4, 10**5, 10**6, 10**7],
        [0.5, 3.0, 40.0, 3000.0],
        [0.3, 50.0, 2000.0],
    ):
        shares, expected = Shares(*committee, d, Noise(sigma, reach, FAILURE)), specified(*committee, d, sigma, reach)
        seen.add(expected and expected[0])
        if expected is None:
            with raises("conflict.shared-noise.size"):
                shares.require_unit()
        else:
            assert (shares.sample / math.ceil(math.sqrt(d)), shares.deviation, *shares.radii) == expected
    assert seen == {None, 8, 16, 32, 64, 128, 256}


def test_terms_follow_from_the_genesis():
    values = {"steps": ROUNDS, "local_batch": 40, "momentum": 0.0, "lr": 0.1, "privacy": 1.0}
    training = Training(**values, noise_multiplier=7.0, clip=0.25, clip_samples=2.0)
    assert training.noise == pytest.approx((7.0, 5.0, 1e-9))


def test_attackers_must_be_among_the_colluders():
    require_sound(9, 2, 2, 1.0, Noise(2.0, 4.0, FAILURE))
    with raises("conflict.shared-noise.collusion", match="--collusion 2"):
        require_sound(9, 2, 1, 1.0, Noise(2.0, 4.0, FAILURE))


def test_epsilon_is_refused_before_a_second_draw_takes_more_than_its_part_of_delta():
    require_sound(5, 1, 1, 25.2, Noise(2.0, 4.0, FAILURE))
    assert (1 + math.exp(25.3)) * 5 * math.exp(-49) <= DELTA / (200 * ROUNDS)
    with raises("conflict.shared-noise.epsilon", match="--privacy 25 "):
        require_sound(5, 1, 1, 25.3, Noise(2.0, 4.0, FAILURE))


@pytest.mark.parametrize(("clip", "clip_samples"), [(1e308, 1.0), (1e305, 1.0), (5e-324, 1e6)])
def test_clip_that_no_integer_can_express_is_refused(clip, clip_samples):
    values = {"steps": ROUNDS, "local_batch": 40, "momentum": 0.0, "lr": 0.1, "privacy": 1.0}
    training = Training(**values, noise_multiplier=7.0, clip=clip, clip_samples=clip_samples)
    with raises("conflict.shared-noise.clip", match="--clip"):
        require_sound(5, 1, 1, 1.0, training.noise)


@pytest.mark.parametrize(("n", "f", "t"), [(5, 0, 2), (7, 1, 2), (9, 1, 3), (9, 2, 2), (20, 2, 2)])
def test_shares_that_neither_attackers_nor_colluders_know_add_up_to_the_whole_noise(n, f, t):
    shares = Shares(n, f, t, 100, Noise(3.0, 4.0, FAILURE))
    unknown = n - f - f - t  # f are late for the sum, f add no noise, and t subtract their own
    sensitivity = shares.sample + math.sqrt(100)
    assert math.sqrt(unknown) * shares.deviation == pytest.approx(3.0 * sensitivity)
