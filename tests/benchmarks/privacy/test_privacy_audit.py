import numpy as np
import pytest

from benchmarks.privacy.privacy_audit import gaussian_epsilon, lower_bound

pytestmark = pytest.mark.long


def test_shared_noise_keeps_its_claim_and_half_of_it_is_caught(bench):
    rows = bench("privacy-audit")
    assert [(row["rate"] < 1, row["noise"], row["caught"]) for row in rows] == [
        (sampled, noise, noise == "half") for sampled in (False, True) for noise in ("whole", "half")
    ]
    assert all(row["measured"] > row["claimed"] / 2 for row in rows), "the audit sees the canaries"


def test_epsilon_of_two_normal_distributions_is_that_of_other_accountants():
    """By dp-accounting, for 100 sums of all samples with the multiplier 30."""
    assert gaussian_epsilon(10 / 30) == pytest.approx(1.27109, abs=1e-4)
    assert gaussian_epsilon(-1.0) == gaussian_epsilon(1e-9) == 0


def test_bound_exceeds_the_true_epsilon_in_one_audit_of_twenty():
    random, true = np.random.default_rng(0), gaussian_epsilon(0.7)
    bounds = np.array([lower_bound(random.normal(2.1, 3, 300), random.normal(0, 3, 300)) for _ in range(1000)])
    assert 0.03 < (bounds > true).mean() < 0.07
